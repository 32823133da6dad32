//! A fake registry that lets a test control each watch response. Where possible, use
//! [`trimtab_testing::FakeRegistry`] instead.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use trimtab_proto::v1 as wire;
use trimtab_tests::address::unused_address;
use wire::discovery_server::{Discovery, DiscoveryServer};
use wire::watch_request::Kind as RequestKind;
use wire::watch_response::Kind as ResponseKind;

use trimtab_tests::instance::Instance;
use trimtab_tests::server::Server;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A replica. Several replicas can share a `State`.
pub struct Registry {
    server: Server,
    /// Simulates quorum loss by marking responses as possibly stale.
    pub partitioned: Arc<AtomicBool>,
    pub state: Arc<State>,
}

#[derive(Default)]
pub struct State {
    views: Mutex<HashMap<String, wire::View>>,
    /// The revision reported in `Absent` responses.
    revision: AtomicU64,
    /// The cluster ID.
    pub cluster: AtomicU64,
    changed: watch::Sender<u64>,
    pub request_log: Mutex<Vec<RequestKind>>,
    pub streams: AtomicU32,
    /// How many upcoming views to corrupt.
    pub corrupt_next: AtomicU32,
}

impl Registry {
    pub fn start() -> Self {
        Self::replica(&unused_address().to_string(), Arc::default())
    }

    pub fn replica(address: &str, state: Arc<State>) -> Self {
        let shared = Arc::clone(&state);
        let partitioned = Arc::new(AtomicBool::new(false));
        let shared_partitioned = Arc::clone(&partitioned);
        let server = Server::start(address, |incoming| {
            let service = Service {
                state: shared,
                partitioned: shared_partitioned,
            };
            tonic::transport::Server::builder()
                .add_service(DiscoveryServer::new(service))
                .serve_with_incoming(incoming)
        });
        Self {
            server,
            partitioned,
            state,
        }
    }

    pub fn endpoint(&self) -> String {
        self.server.address()
    }

    pub fn kill(&mut self) {
        self.server.kill();
    }

    pub fn restart(&mut self) {
        self.kill();
        *self = Self::replica(&self.endpoint(), Arc::clone(&self.state));
    }
}

impl State {
    pub fn publish(&self, view: wire::View) {
        self.revision.fetch_max(view.revision, Ordering::SeqCst);
        self.views
            .lock()
            .unwrap()
            .insert(view.service.clone(), view);
        self.changed.send_modify(|version| *version += 1);
    }

    pub fn remove(&self, service: &str, revision: u64) {
        self.revision.fetch_max(revision, Ordering::SeqCst);
        self.views.lock().unwrap().remove(service);
        self.changed.send_modify(|version| *version += 1);
    }

    pub fn acks(&self, service: &str) -> Vec<u64> {
        let request_log = self.request_log.lock().unwrap();
        request_log
            .iter()
            .filter_map(|request_kind| match request_kind {
                RequestKind::Ack(ack) if ack.service == service => Some(ack.revision),
                _ => None,
            })
            .collect()
    }

    pub fn subscribes(&self) -> Vec<wire::Subscribe> {
        let request_log = self.request_log.lock().unwrap();
        request_log
            .iter()
            .filter_map(|request_kind| match request_kind {
                RequestKind::Subscribe(subscribe) => Some(subscribe.clone()),
                _ => None,
            })
            .collect()
    }

    pub fn loads(&self, group: &str) -> (u64, u64) {
        let request_log = self.request_log.lock().unwrap();
        let loads = request_log
            .iter()
            .filter_map(|request_kind| match request_kind {
                RequestKind::LoadReports(reports) => Some(&reports.loads),
                _ => None,
            });
        loads
            .flatten()
            .filter(|load| load.group == group)
            .fold((0, 0), |(requests, errors), load| {
                (requests + load.requests, errors + load.errors)
            })
    }

    fn update(&self, service: &str) -> ResponseKind {
        let views = self.views.lock().unwrap();
        let Some(view) = views.get(service) else {
            return ResponseKind::Absent(wire::Absent {
                service: service.to_owned(),
                revision: self.revision.load(Ordering::SeqCst),
            });
        };
        let mut bytes = view.encode_to_vec();
        let checksum = trimtab_proto::checksum(&bytes);
        let corrupted = self
            .corrupt_next
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                left.checked_sub(1)
            })
            .is_ok();
        if corrupted {
            bytes[0] ^= 0xff;
        }
        ResponseKind::View(wire::ViewUpdate {
            service: service.to_owned(),
            revision: view.revision,
            checksum,
            view: bytes.into(),
        })
    }
}

/// Builds a view of `catalog`, with weights in basis points.
pub fn view(
    revision: u64,
    weights: &[(&str, u32)],
    groups: &[(&str, wire::GroupState)],
    instances: Vec<wire::Instance>,
) -> wire::View {
    wire::View {
        service: "catalog".to_owned(),
        revision,
        route: Some(wire::Route {
            weights: weights
                .iter()
                .map(|(group, basis_points)| wire::GroupWeight {
                    group: (*group).to_owned(),
                    basis_points: *basis_points,
                })
                .collect(),
            ..wire::Route::default()
        }),
        route_revision: revision,
        groups: groups
            .iter()
            .map(|(name, state)| wire::Group {
                name: (*name).to_owned(),
                state: (*state).into(),
            })
            .collect(),
        instances,
        ..wire::View::default()
    }
}

/// Builds the view entry for an instance.
pub fn wire_instance(instance: &Instance, status: wire::InstanceStatus) -> wire::Instance {
    wire::Instance {
        id: instance.id.clone(),
        group: instance.group.clone(),
        address: instance.address(),
        capacity: 100,
        status: status.into(),
        ..wire::Instance::default()
    }
}

/// Builds view entries that list all of `instances` as ready.
pub fn ready<'a>(instances: impl IntoIterator<Item = &'a Instance>) -> Vec<wire::Instance> {
    instances
        .into_iter()
        .map(|instance| wire_instance(instance, wire::InstanceStatus::Ready))
        .collect()
}

struct Service {
    state: Arc<State>,
    partitioned: Arc<AtomicBool>,
}

#[tonic::async_trait]
impl Discovery for Service {
    type WatchStream = ResponseStream<wire::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<wire::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let mut incoming = request.into_inner();
        let (sender, receiver) = mpsc::channel(64);
        let state = Arc::clone(&self.state);
        let mut changed = state.changed.subscribe();
        let replica_partitioned = Arc::clone(&self.partitioned);
        tokio::spawn(async move {
            state.streams.fetch_add(1, Ordering::SeqCst);
            let respond = |kind| {
                let sender = sender.clone();
                let partitioned = Arc::clone(&replica_partitioned);
                async move {
                    let response = wire::WatchResponse {
                        kind: Some(kind),
                        possibly_stale: partitioned.load(Ordering::SeqCst),
                    };
                    sender.send(Ok(response)).await.is_ok()
                }
            };
            let mut sent: HashMap<String, u64> = HashMap::new();
            loop {
                tokio::select! {
                    request_kind = incoming.message() => {
                        let Ok(Some(wire::WatchRequest { kind: Some(request_kind) })) = request_kind else { break };
                        state.request_log.lock().unwrap().push(request_kind.clone());
                        let reply = match request_kind {
                            RequestKind::Hello(_) => Some(ResponseKind::Welcome(wire::Welcome {
                                replica_id: 1,
                                report_interval: Some(prost_types::Duration { seconds: 0, nanos: 50_000_000 }),
                                cluster_id: state.cluster.load(Ordering::SeqCst),
                                ..wire::Welcome::default()
                            })),
                            RequestKind::Subscribe(subscribe) => Some(match state.update(&subscribe.service) {
                                ResponseKind::View(view) => {
                                    sent.insert(subscribe.service.clone(), view.revision);
                                    let same = view.revision == subscribe.known_revision
                                        && view.checksum == subscribe.known_checksum;
                                    if same {
                                        ResponseKind::Unchanged(wire::Unchanged {
                                            service: view.service,
                                            revision: view.revision,
                                        })
                                    } else {
                                        ResponseKind::View(view)
                                    }
                                }
                                absent => {
                                    sent.insert(subscribe.service.clone(), 0);
                                    absent
                                }
                            }),
                            RequestKind::Unsubscribe(gone) => {
                                sent.remove(&gone.service);
                                None
                            }
                            _ => None,
                        };
                        if let Some(reply) = reply && !respond(reply).await {
                            break;
                        }
                    }
                    _ = changed.changed() => {
                        for (service, revision) in &mut sent {
                            let updates = state.update(service);
                            let newest = match &updates {
                                ResponseKind::View(view) => view.revision,
                                _ => 0,
                            };
                            if newest != *revision {
                                *revision = newest;
                                if !respond(updates).await {
                                    break;
                                }
                            }
                        }
                    }
                }
            }
            state.streams.fetch_sub(1, Ordering::SeqCst);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn resolve(
        &self,
        _: Request<wire::ResolveRequest>,
    ) -> Result<Response<wire::ResolveResponse>, Status> {
        Err(Status::unimplemented("not for this test"))
    }

    async fn list_services(
        &self,
        _: Request<wire::ListServicesRequest>,
    ) -> Result<Response<wire::ListServicesResponse>, Status> {
        Err(Status::unimplemented("not for this test"))
    }
}
