//! Changes that belong to no service, the revoked identities, and the allowed namespaces.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use imbl::OrdMap;

use crate::model::name::ServiceName;
use crate::model::revision::Revision;
use crate::model::source::AllowedNamespaces;
use crate::model::text::{Author, Identity, Reason, RequestId};
use crate::model::timestamp::Timestamp;

/// A change of the replicas, of revoked identities or of sources, or the end of services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterChange {
    /// The revision at which the change took effect.
    pub revision: Revision,
    /// The time of the request.
    pub at: Timestamp,
    /// The change, for example "remove replica 2".
    pub description: String,
    /// The client that requested the change.
    pub author: Author,
    /// The reason for the change.
    pub reason: Reason,
}

/// The part of the registry that belongs to no service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterState {
    /// The last [`HISTORY_MAX`] changes, newest last.
    pub(crate) changes: VecDeque<Arc<ClusterChange>>,
    /// The revoked identities, each with the change that revoked it.
    pub(crate) revoked: BTreeMap<Identity, Arc<ClusterChange>>,
    /// The allowed namespaces of each service. An entry can be older than its service, and stays
    /// until the service is forgotten.
    pub(crate) allowed: OrdMap<ServiceName, AllowedNamespaces>,
    /// The last requests about sources and identities, newest last.
    pub(crate) requests: VecDeque<Arc<ClusterRequest>>,
    /// `requests` is complete after this revision.
    pub(crate) requests_since: Revision,
}

/// A request that belongs to no service, and was carried out. It may have changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterRequest {
    pub(crate) request_id: RequestId,
    /// A description of the request, for example "remove source east".
    pub(crate) description: String,
    pub(crate) revision: Revision,
    pub(crate) subject: Subject,
    pub(crate) changed: bool,
}

/// What a [`ClusterRequest`] is about. Requests with overlapping subjects can undo each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Subject {
    /// The service in which a namespace is allowed or denied.
    pub(crate) service: Option<ServiceName>,
    /// Identities or namespaces.
    pub(crate) names: Vec<String>,
    /// Whether the request revokes these identities.
    pub(crate) revokes: bool,
}

impl Subject {
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.service == other.service && self.names.iter().any(|name| other.names.contains(name))
    }
}
