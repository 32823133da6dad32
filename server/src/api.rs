//! Serves Trimtab's own API, by gRPC and by HTTP.

use std::sync::Arc;

use crate::auth::client_connection::ClientConnection;
use crate::callers::Callers;
use crate::cluster::Cluster;
use crate::instances::Instances;
use crate::instances::writer::InstanceWriter;
use crate::monitor::Monitor;
use crate::net::Net;
use crate::operations::Operations;

pub mod grpc;
pub mod http;
pub(crate) mod main_port;
pub(crate) mod methods;

/// The handles of all parts. Only the servers have them all, because a request can reach any part.
#[derive(Clone, Debug)]
pub(crate) struct Components {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) callers: Arc<Callers>,
    pub(crate) instances: Arc<Instances>,
    pub(crate) net: Arc<Net>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) operations: Arc<Operations>,
}

impl Components {
    pub(crate) fn writer<'a>(&'a self, client: &'a ClientConnection) -> InstanceWriter<'a> {
        InstanceWriter {
            cluster: &self.cluster,
            instances: &self.instances,
            client,
        }
    }
}
