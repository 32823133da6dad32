//! Registration against a registry that loses leases, grants invalid ones or stops responding.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use trimtab_client::{Client, Error, Registration as Registered, RegistrationBuilder};
use trimtab_proto::v1 as wire;
use trimtab_tests::address::unused_address;
use wire::registration_server::{Registration, RegistrationServer};

use trimtab_tests::eventually::until;
use trimtab_tests::server::Server;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A registry stub that injects faults and records requests.
struct FaultyRegistry {
    next_lease: AtomicU64,
    held: Mutex<BTreeSet<u64>>,
    registered: Mutex<Vec<Instant>>,
    streams: Mutex<Vec<Instant>>,
    renewed: Mutex<Vec<u64>>,
    /// Reports every lease as lost in keepalive responses.
    loses_all: AtomicBool,
    /// Closes each keepalive stream after one response.
    closes_streams: AtomicBool,
    /// The lease to retire in every keepalive response, or 0 for none.
    retires: AtomicU64,
    /// `Register` and `Deregister` each consume a permit, so removing the permits stalls them.
    registers: Semaphore,
    deregisters: Semaphore,
}

impl FaultyRegistry {
    fn start() -> (Arc<Self>, Server) {
        let faulty = Arc::new(Self {
            next_lease: AtomicU64::new(1),
            held: Mutex::default(),
            registered: Mutex::default(),
            streams: Mutex::default(),
            renewed: Mutex::default(),
            loses_all: AtomicBool::new(false),
            closes_streams: AtomicBool::new(false),
            retires: AtomicU64::new(0),
            registers: Semaphore::new(Semaphore::MAX_PERMITS),
            deregisters: Semaphore::new(Semaphore::MAX_PERMITS),
        });
        let service = Service(Arc::clone(&faulty));
        let server = Server::start(&unused_address().to_string(), |incoming| {
            tonic::transport::Server::builder()
                .add_service(RegistrationServer::new(service))
                .serve_with_incoming(incoming)
        });
        (faulty, server)
    }

    fn registrations(&self) -> usize {
        self.registered.lock().unwrap().len()
    }

    /// Waits for five more keepalives for `lease`.
    async fn renews(&self, lease: u64) {
        self.renewed.lock().unwrap().clear();
        let renewed = || {
            self.renewed
                .lock()
                .unwrap()
                .iter()
                .filter(|renewed| **renewed == lease)
                .count()
        };
        until("five keepalives of the lease", || renewed() >= 5).await;
    }
}

struct Service(Arc<FaultyRegistry>);

#[tonic::async_trait]
impl Registration for Service {
    async fn register(
        &self,
        _: Request<wire::RegisterRequest>,
    ) -> Result<Response<wire::RegisterResponse>, Status> {
        self.0.registered.lock().unwrap().push(Instant::now());
        self.0.registers.acquire().await.unwrap().forget();
        let lease = self.0.next_lease.fetch_add(1, Ordering::SeqCst);
        self.0.held.lock().unwrap().insert(lease);
        Ok(Response::new(wire::RegisterResponse {
            revision: lease,
            lease,
            ttl: Some(Duration::from_millis(60).try_into().unwrap()),
            keepalive_interval: Some(Duration::from_millis(20).try_into().unwrap()),
            ..wire::RegisterResponse::default()
        }))
    }

    type KeepaliveStream = ResponseStream<wire::KeepaliveResponse>;

    async fn keepalive(
        &self,
        request: Request<Streaming<wire::KeepaliveRequest>>,
    ) -> Result<Response<Self::KeepaliveStream>, Status> {
        self.0.streams.lock().unwrap().push(Instant::now());
        let mut requests = request.into_inner();
        let (sender, receiver) = mpsc::channel(16);
        let faulty = Arc::clone(&self.0);
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let mut response = wire::KeepaliveResponse::default();
                for lease in request.leases {
                    faulty.renewed.lock().unwrap().push(lease.lease);
                    let retires = faulty.retires.load(Ordering::SeqCst);
                    if retires > 0 {
                        let lease = wire::LeaseRef {
                            lease: retires,
                            ..lease.clone()
                        };
                        response.retire.push(lease);
                    }
                    let is_held = faulty.held.lock().unwrap().contains(&lease.lease);
                    if !is_held || faulty.loses_all.load(Ordering::SeqCst) {
                        response.lost.push(lease);
                    }
                }
                let sent = sender.send(Ok(response)).await;
                if sent.is_err() || faulty.closes_streams.load(Ordering::SeqCst) {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn set_status(
        &self,
        _: Request<wire::SetStatusRequest>,
    ) -> Result<Response<wire::SetStatusResponse>, Status> {
        Ok(Response::new(wire::SetStatusResponse { revision: 1 }))
    }

    async fn deregister(
        &self,
        request: Request<wire::DeregisterRequest>,
    ) -> Result<Response<wire::DeregisterResponse>, Status> {
        self.0.deregisters.acquire().await.unwrap().forget();
        let lease = request.into_inner().lease.unwrap_or_default().lease;
        self.0.held.lock().unwrap().remove(&lease);
        Ok(Response::new(wire::DeregisterResponse { revision: 1 }))
    }
}

fn instance(server: &Server) -> RegistrationBuilder {
    let client = Client::new(&server.address()).unwrap();
    client.register("catalog", "v1", "127.0.0.1:8080").id("a")
}

async fn start(server: &Server) -> Registered {
    instance(server).start().await.unwrap()
}

#[tokio::test]
async fn registration_backs_off_when_every_lease_is_lost() {
    let (faulty, server) = FaultyRegistry::start();
    faulty.loses_all.store(true, Ordering::SeqCst);
    let _registration = start(&server).await;
    until("six registrations", || faulty.registrations() >= 6).await;
    let registered = faulty.registered.lock().unwrap();
    let took = registered[5] - registered[0];
    // Backoff is 100, 200, 400, 800 and 1,600 ms, and jitter can halve each delay.
    assert!(took >= Duration::from_millis(1_550), "{took:?}");
}

#[tokio::test]
async fn keepalives_back_off_when_the_registry_ends_every_stream() {
    let (faulty, server) = FaultyRegistry::start();
    faulty.closes_streams.store(true, Ordering::SeqCst);
    let _registration = start(&server).await;
    until("six keepalive streams", || {
        faulty.streams.lock().unwrap().len() >= 6
    })
    .await;
    let streams = faulty.streams.lock().unwrap();
    let took = streams[5] - streams[0];
    // Backoff is 50, 100, 200, 400 and 800 ms, and jitter can halve each delay.
    assert!(took >= Duration::from_millis(775), "{took:?}");
}

#[tokio::test]
async fn lease_with_number_zero_is_an_error() {
    let (faulty, server) = FaultyRegistry::start();
    faulty.next_lease.store(0, Ordering::SeqCst);
    let started = instance(&server).start().await;
    assert!(matches!(started, Err(Error::Malformed(_))), "{started:?}");
}

#[tokio::test]
async fn shutdown_request_for_another_lease_is_ignored() {
    let (faulty, server) = FaultyRegistry::start();
    faulty.retires.store(7, Ordering::SeqCst);
    let registration = start(&server).await;
    let often = || faulty.renewed.lock().unwrap().len() >= 3;
    until("three shutdown requests for lease 7", often).await;
    assert!(registration.shutdown_requested().now_or_never().is_none());
    faulty.retires.store(1, Ordering::SeqCst);
    registration.shutdown_requested().await;
}

#[tokio::test]
async fn slow_deregistration_does_not_cancel_the_next_registration() {
    let (faulty, server) = FaultyRegistry::start();
    let next = instance(&server);
    let first = next.clone().start().await.unwrap();
    faulty.renews(1).await;
    let limit = faulty.deregisters.available_permits();
    faulty.deregisters.forget_permits(limit);
    let leaving = tokio::spawn(first.deregister());
    // The instance ID becomes reusable while the deregistration is still in flight.
    let second = async {
        loop {
            match next.clone().start().await {
                Ok(second) => break second,
                Err(Error::Invalid(_)) => tokio::time::sleep(Duration::from_millis(2)).await,
                Err(error) => panic!("{error}"),
            }
        }
    };
    let _second = second.await;
    faulty.deregisters.add_permits(1);
    leaving.await.unwrap().unwrap();
    faulty.renews(2).await;
}

/// Calls `leave` while a re-registration is in flight, and asserts that no lease is leaked.
async fn assert_leaves_during_registration<F, Fut>(leave: F)
where
    F: FnOnce(Registered) -> Fut,
    Fut: Future<Output = Result<(), Error>> + Send + 'static,
{
    let (faulty, server) = FaultyRegistry::start();
    let registration = start(&server).await;
    faulty.renews(1).await;
    let limit = faulty.registers.available_permits();
    faulty.registers.forget_permits(limit);
    faulty.held.lock().unwrap().clear();
    until("the second registration", || faulty.registrations() == 2).await;
    let leaving = tokio::spawn(leave(registration));
    // Let `leave` get as far as it can before the registry responds.
    let soon = tokio::time::sleep(Duration::from_millis(100));
    soon.await;
    faulty.registers.add_permits(10);
    leaving.await.unwrap().unwrap();
    until("the deregistration of the late lease", || {
        faulty.next_lease.load(Ordering::SeqCst) == 3 && faulty.held.lock().unwrap().is_empty()
    })
    .await;
}

#[tokio::test]
async fn drain_during_registration_leaves_no_lease() {
    assert_leaves_during_registration(|registration| async {
        let drained = registration.drain(Duration::from_millis(200)).await;
        drained.map(|_| ())
    })
    .await;
}

#[tokio::test]
async fn deregistration_during_registration_leaves_no_lease() {
    assert_leaves_during_registration(Registered::deregister).await;
}
