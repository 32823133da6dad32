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
use wire::watch_request::Kind as Ask;
use wire::watch_response::Kind as Answer;

use trimtab_tests::instance::Instance;
use trimtab_tests::server::Server;

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A replica. Several replicas can share a `State`.
pub struct Registry {
    server: Server,
    /// Whether this replica has no quorum. Then it marks its responses as possibly stale.
    pub cut_off: Arc<AtomicBool>,
    pub state: Arc<State>,
}

#[derive(Default)]
pub struct State {
    views: Mutex<HashMap<String, wire::View>>,
    /// The revision in responses about absent services.
    revision: AtomicU64,
    /// The cluster id.
    pub cluster: AtomicU64,
    changed: watch::Sender<u64>,
    pub asked: Mutex<Vec<Ask>>,
    pub streams: AtomicU32,
    /// The number of views to damage, starting with the next one.
    pub damage: AtomicU32,
}

impl Registry {
    pub fn start() -> Self {
        Self::replica(&unused_address().to_string(), Arc::default())
    }

    pub fn replica(address: &str, state: Arc<State>) -> Self {
        let shared = Arc::clone(&state);
        let cut_off = Arc::new(AtomicBool::new(false));
        let shared_cut_off = Arc::clone(&cut_off);
        let server = Server::start(address, |incoming| {
            let service = Service {
                state: shared,
                cut_off: shared_cut_off,
            };
            tonic::transport::Server::builder()
                .add_service(DiscoveryServer::new(service))
                .serve_with_incoming(incoming)
        });
        Self {
            server,
            cut_off,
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
        let asked = self.asked.lock().unwrap();
        asked
            .iter()
            .filter_map(|ask| match ask {
                Ask::Ack(ack) if ack.service == service => Some(ack.revision),
                _ => None,
            })
            .collect()
    }

    pub fn subscribes(&self) -> Vec<wire::Subscribe> {
        let asked = self.asked.lock().unwrap();
        asked
            .iter()
            .filter_map(|ask| match ask {
                Ask::Subscribe(subscribe) => Some(subscribe.clone()),
                _ => None,
            })
            .collect()
    }

    pub fn loads(&self, group: &str) -> (u64, u64) {
        let asked = self.asked.lock().unwrap();
        let loads = asked.iter().filter_map(|ask| match ask {
            Ask::LoadReports(reports) => Some(&reports.loads),
            _ => None,
        });
        loads
            .flatten()
            .filter(|load| load.group == group)
            .fold((0, 0), |(requests, errors), load| {
                (requests + load.requests, errors + load.errors)
            })
    }

    fn update(&self, service: &str) -> Answer {
        let views = self.views.lock().unwrap();
        let Some(view) = views.get(service) else {
            return Answer::Absent(wire::Absent {
                service: service.to_owned(),
                revision: self.revision.load(Ordering::SeqCst),
            });
        };
        let mut bytes = view.encode_to_vec();
        let checksum = trimtab_proto::checksum(&bytes);
        let damaged = self
            .damage
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                left.checked_sub(1)
            })
            .is_ok();
        if damaged {
            bytes[0] ^= 0xff;
        }
        Answer::View(wire::ViewUpdate {
            service: service.to_owned(),
            revision: view.revision,
            checksum,
            view: bytes.into(),
        })
    }
}

/// A view of `catalog`. The weights are in basis points.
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

/// An instance as it appears in views.
pub fn described(instance: &Instance, status: wire::InstanceStatus) -> wire::Instance {
    wire::Instance {
        id: instance.id.clone(),
        group: instance.group.clone(),
        address: instance.address(),
        capacity: 100,
        status: status.into(),
        ..wire::Instance::default()
    }
}

/// These instances as they appear in views, all READY.
pub fn ready<'a>(instances: impl IntoIterator<Item = &'a Instance>) -> Vec<wire::Instance> {
    instances
        .into_iter()
        .map(|instance| described(instance, wire::InstanceStatus::Ready))
        .collect()
}

struct Service {
    state: Arc<State>,
    cut_off: Arc<AtomicBool>,
}

#[tonic::async_trait]
impl Discovery for Service {
    type WatchStream = Answers<wire::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<wire::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let mut asks = request.into_inner();
        let (sender, receiver) = mpsc::channel(64);
        let state = Arc::clone(&self.state);
        let mut changed = state.changed.subscribe();
        let own_cut_off = Arc::clone(&self.cut_off);
        tokio::spawn(async move {
            state.streams.fetch_add(1, Ordering::SeqCst);
            let answer = |kind| {
                let sender = sender.clone();
                let cut_off = Arc::clone(&own_cut_off);
                async move {
                    let response = wire::WatchResponse {
                        kind: Some(kind),
                        possibly_stale: cut_off.load(Ordering::SeqCst),
                    };
                    sender.send(Ok(response)).await.is_ok()
                }
            };
            let mut sent: HashMap<String, u64> = HashMap::new();
            loop {
                tokio::select! {
                    ask = asks.message() => {
                        let Ok(Some(wire::WatchRequest { kind: Some(ask) })) = ask else { break };
                        state.asked.lock().unwrap().push(ask.clone());
                        let reply = match ask {
                            Ask::Hello(_) => Some(Answer::Welcome(wire::Welcome {
                                replica_id: 1,
                                report_interval: Some(prost_types::Duration { seconds: 0, nanos: 50_000_000 }),
                                cluster_id: state.cluster.load(Ordering::SeqCst),
                                ..wire::Welcome::default()
                            })),
                            Ask::Subscribe(subscribe) => Some(match state.update(&subscribe.service) {
                                Answer::View(view) => {
                                    sent.insert(subscribe.service.clone(), view.revision);
                                    let same = view.revision == subscribe.known_revision
                                        && view.checksum == subscribe.known_checksum;
                                    if same {
                                        Answer::Unchanged(wire::Unchanged {
                                            service: view.service,
                                            revision: view.revision,
                                        })
                                    } else {
                                        Answer::View(view)
                                    }
                                }
                                absent => {
                                    sent.insert(subscribe.service.clone(), 0);
                                    absent
                                }
                            }),
                            Ask::Unsubscribe(gone) => {
                                sent.remove(&gone.service);
                                None
                            }
                            _ => None,
                        };
                        if let Some(reply) = reply && !answer(reply).await {
                            break;
                        }
                    }
                    _ = changed.changed() => {
                        for (service, revision) in &mut sent {
                            let news = state.update(service);
                            let newest = match &news {
                                Answer::View(view) => view.revision,
                                _ => 0,
                            };
                            if newest != *revision {
                                *revision = newest;
                                if !answer(news).await {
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
