//! The server side of a `Sources.Sync` stream.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::time::Instant;
use tonic::{Status, Streaming};
use tracing::debug;
use trimtab_proto::v1::sync_request::Request;
use trimtab_proto::v1::sync_response::Response;
use trimtab_proto::v1::{
    KnownService, SyncHeartbeat, SyncOpen, SyncRequest, SyncResponse, SyncState,
};
use trimtab_registry::deploy::KnownDeploy;
use trimtab_registry::name::ServiceName;
use trimtab_registry::printable::{sanitize_client_name, shortened};
use trimtab_registry::revision::Revision;
use trimtab_registry::source::SourceName;

use crate::api::Components;
use crate::auth::client_connection::ClientConnection;
use crate::convert;
use crate::errors::from_invalid;
use crate::instances::sources::writer::{SourceWriter, close_status};
use crate::instances::sources::{StreamKey, StreamRole};

const PROBLEM_BYTES_MAX: usize = 512;

/// The service state last sent to the source, used to detect changes.
#[derive(PartialEq)]
struct SentState {
    route_revision: Revision,
    deploy: Option<KnownDeploy>,
    /// The source's namespaces that may register the service.
    namespaces: Vec<String>,
    /// The groups that are being torn down.
    retiring_groups: Vec<String>,
}

pub(super) struct Session {
    components: Components,
    client: Arc<ClientConnection>,
    requests: Streaming<SyncRequest>,
    /// `None` until the source sends `open`.
    key: Option<StreamKey>,
    responses: VecDeque<Response>,
    /// The state last sent for each service.
    sent_states: BTreeMap<ServiceName, SentState>,
    /// The registry revision at which `sent_states` was last refreshed.
    sent_revision: Revision,
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(key) = &self.key {
            self.components.instances.sources.close(key);
        }
    }
}

impl Session {
    pub(super) fn new(
        components: Components,
        client: Arc<ClientConnection>,
        requests: Streaming<SyncRequest>,
    ) -> Session {
        Session {
            components,
            client,
            requests,
            key: None,
            responses: VecDeque::new(),
            sent_states: BTreeMap::new(),
            sent_revision: Revision::default(),
        }
    }

    /// Returns the next response, or `None` once the source closes the stream.
    pub(super) async fn next_response(&mut self) -> Result<Option<SyncResponse>, Status> {
        while self.responses.is_empty() {
            let request = tokio::select! {
                () = self.components.cluster.stop.cancelled() => {
                    return Err(Status::unavailable("replica is shutting down; try another replica"));
                }
                () = self.client.shutdown.cancelled() => {
                    return Err(Status::unavailable("connection is closing; reconnect with the latest certificate"));
                }
                request = self.requests.message() => request?,
            };
            let Some(request) = request else {
                return Ok(None);
            };
            self.components.cluster.require_serving()?;
            self.handle(request.request).await?;
        }
        let response = self.responses.pop_front();
        Ok(Some(SyncResponse { response }))
    }

    async fn handle(&mut self, request: Option<Request>) -> Result<(), Status> {
        let key = match (self.key.clone(), &request) {
            (Some(key), _) => key,
            (None, Some(Request::Open(open))) => return self.open(open),
            (None, _) => return Err(Status::invalid_argument("the first request must be `open`")),
        };

        let writer = SourceWriter {
            cluster: Arc::clone(&self.components.cluster),
            instances: Arc::clone(&self.components.instances),
            key: key.clone(),
            identity: self.client.authenticated_identity()?,
        };

        let response = match request {
            Some(Request::Heartbeat(heartbeat)) => self.handle_heartbeat(&key, &heartbeat)?,
            Some(Request::Instances(set)) => Response::Result(writer.write(set).await?),
            Some(Request::Services(services)) => {
                writer.remove_others(services).await?;
                let cluster_id = self.components.cluster.raft.cluster_id();
                Response::State(SyncState {
                    active: true,
                    cluster_id,
                })
            }
            Some(Request::Open(_)) | None => {
                let rule = "expected `heartbeat`, `instances` or `services` after `open`";
                return Err(Status::invalid_argument(rule));
            }
        };

        self.responses.push_back(response);
        Ok(())
    }

    fn handle_heartbeat(
        &mut self,
        key: &StreamKey,
        heartbeat: &SyncHeartbeat,
    ) -> Result<Response, Status> {
        let sources = &self.components.instances.sources;
        let namespaces = heartbeat.namespaces.iter().filter_map(|(name, problem)| {
            Some((name.parse().ok()?, shortened(problem, PROBLEM_BYTES_MAX)))
        });
        sources.set_namespaces(Instant::now(), key, namespaces.collect());

        let problem = shortened(&heartbeat.problem, PROBLEM_BYTES_MAX);
        let role = sources
            .heartbeat(Instant::now(), key, problem)
            .map_err(|reason| close_status(&self.components.cluster, reason))?;

        self.queue_known_services(&key.source);
        let cluster_id = self.components.cluster.raft.cluster_id();
        Ok(Response::State(SyncState {
            active: role == StreamRole::Active,
            cluster_id,
        }))
    }

    fn open(&mut self, open: &SyncOpen) -> Result<(), Status> {
        let source = SourceName::parse(&open.source).map_err(from_invalid)?;
        self.client.require_source(source.as_str())?;
        self.client.add_use(|| format!("source {source}"));

        let process = match sanitize_client_name(&open.process) {
            name if name.is_empty() => self.client.address.to_string(),
            name => name,
        };
        let key = self
            .components
            .instances
            .sources
            .open(Instant::now(), source, process)
            .map_err(|reason| close_status(&self.components.cluster, reason))?;

        self.queue_known_services(&key.source);
        debug!(source = %key.source, "source identified");
        self.key = Some(key);
        Ok(())
    }

    /// Queues a [`KnownService`] for each service that has changed.
    ///
    /// The source caches these messages and sends them back if the registry loses its data.
    /// Services owned by other sources are included too. Otherwise, such a service would look
    /// unowned after data loss, and a previously rejected Pod could claim it.
    fn queue_known_services(&mut self, source: &SourceName) {
        let registry = self.components.cluster.raft.registry();
        let revision = registry.applied().revision();
        if self.sent_revision == revision {
            return;
        }
        self.sent_revision = revision;

        let mut previous_states = std::mem::take(&mut self.sent_states);
        for service in registry.services() {
            let allowed = registry
                .allowed_in(service.name())
                .iter()
                .filter(|from| from.source == *source);
            let retiring = service.groups().filter(|group| group.retiring);
            let state = SentState {
                route_revision: service.route_revision(),
                deploy: service.known_deploy(),
                namespaces: allowed.map(|from| from.namespace.to_string()).collect(),
                retiring_groups: retiring.map(|group| group.name.to_string()).collect(),
            };

            if previous_states.remove(service.name()).as_ref() != Some(&state)
                && let Some(view) = service.view()
            {
                let cluster = self.components.cluster.raft.cluster_id();
                self.responses.push_back(Response::Known(KnownService {
                    route: Some(convert::known_route(cluster, &view)),
                    namespaces: state.namespaces.clone(),
                    retiring_groups: state.retiring_groups.clone(),
                }));
            }
            self.sent_states.insert(service.name().clone(), state);
        }
    }
}
