//! Trimtab's native gRPC and HTTP APIs.
//!
//! Handlers decode a request, call the component that implements it, and encode the response. Every
//! endpoint must be listed in `methods`, which admission control uses to check the client's role
//! before the handler runs.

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

/// Handles to all of the replica's components, since a request may need any of them.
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
