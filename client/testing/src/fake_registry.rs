//! Starts, controls and stops a fake registry.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use trimtab_proto::v1::discovery_server::DiscoveryServer;
use trimtab_proto::v1::registration_server::RegistrationServer;
use trimtab_proto::v1::routing_server::RoutingServer;

use crate::clients::Clients;
use crate::connection::{Connection, Mode};
use crate::discovery::FakeDiscovery;
use crate::fake_service::FakeService;
use crate::registration::FakeRegistrations;
use crate::routing::FakeRouting;
use crate::state::Shared;
use trimtab_client::Error;

/// The time limit of all waits. It is long, because a test machine may be busy.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause between attempts to bind the port again.
const BIND_BACKOFF: Duration = Duration::from_millis(5);

/// The maximum number of accepted connections that wait for the server.
const BACKLOG: usize = 16;

/// The id of the first cluster.
const CLUSTER: u64 = 1;

/// A registry with one replica, for one test. Dropping it closes all connections.
#[derive(Debug)]
pub struct FakeRegistry {
    address: SocketAddr,
    shared: Arc<Shared>,
    running: Option<ServerHandle>,
    /// Keeps other tests from getting the port while the registry is stopped.
    _reservation: Option<TcpSocket>,
}

#[derive(Debug)]
struct ServerHandle {
    mode: watch::Sender<Mode>,
    accepting: JoinHandle<()>,
    serving: JoinHandle<()>,
}

impl FakeRegistry {
    /// Starts on a free port of 127.0.0.1, without services.
    ///
    /// # Errors
    /// The system has no free port.
    pub async fn start() -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        shared.state().cluster = CLUSTER;

        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
        let address = socket.local_addr()?;

        // Only Linux lets a listener share its address with a socket that does not listen.
        let reservation = cfg!(target_os = "linux").then_some(socket);
        let listener = TcpListener::bind(address).await?;
        Ok(Self {
            address,
            _reservation: reservation,
            running: Some(ServerHandle::start(listener, &shared)),
            shared,
        })
    }

    /// The address, for [`Client::new`](trimtab_client::Client::new). It stays the same after a
    /// restart.
    pub fn endpoint(&self) -> String {
        self.address.to_string()
    }

    /// Creates or replaces a service, and returns the revision. A group that had weight before
    /// counts as a group that had traffic.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the weights do not sum to 10,000.
    pub fn publish(&self, service: FakeService) -> Result<u64, Error> {
        self.shared.update(|state| state.publish(service))
    }

    /// Changes a service, and returns the revision.
    ///
    /// # Errors
    /// [`Error::NotFound`]: there is no such service. [`Error::Invalid`]: its weights no longer sum
    /// to 10,000.
    pub fn change(
        &self,
        service: &str,
        change: impl FnOnce(&mut FakeService),
    ) -> Result<u64, Error> {
        self.shared.update(|state| {
            let known = state.service(service).cloned();
            let mut changed = known.ok_or_else(|| {
                Error::NotFound(format!("service {service:?} was never published"))
            })?;
            change(&mut changed);
            state.publish(changed)
        })
    }

    /// Removes a service, and returns the revision. Callers receive the state that it is not
    /// registered.
    pub fn remove(&self, service: &str) -> u64 {
        self.shared.update(|state| state.remove(service))
    }

    /// The connected callers, registered instances and reported load.
    pub fn clients(&self) -> Clients {
        self.shared.state().clients()
    }

    /// Waits until `condition` is true.
    ///
    /// # Errors
    /// [`Error::DeadlineExceeded`]: the condition was not true within a minute. The message contains
    /// `description`.
    pub async fn until(
        &self,
        description: &str,
        condition: impl Fn(&Clients) -> bool,
    ) -> Result<Clients, Error> {
        let mut changed = self.shared.changed.subscribe();
        let fulfilled = async {
            loop {
                changed.borrow_and_update();
                let clients = self.clients();
                if condition(&clients) {
                    return clients;
                }
                if changed.changed().await.is_err() {
                    pending::<()>().await;
                }
            }
        };

        timeout(WAIT_TIMEOUT, fulfilled)
            .await
            .map_err(|_| Error::DeadlineExceeded {
                waiting_for: format!("{description}, with the clients {:?},", self.clients()),
                after: WAIT_TIMEOUT,
            })
    }

    /// Asks an instance to shut down, with the answer to its next keepalive.
    pub fn retire(&self, service: &str, id: &str) {
        self.shared.update(|state| state.retire(service, id));
    }

    /// Expires the lease of an instance. Callers and the instance are informed.
    pub fn expire(&self, service: &str, id: &str) {
        self.shared.update(|state| state.expire(service, id));
    }

    /// Refuses new registrations with this reason. `None` accepts them again.
    pub fn reject_registrations(&self, reason: Option<&str>) {
        self.shared
            .update(|state| state.rejection = reason.map(str::to_owned));
    }

    /// Sets the keepalive interval of instances that register from now on. Default: a third of
    /// their TTL.
    pub fn set_keepalive_interval(&self, interval: Duration) {
        self.shared
            .update(|state| state.keepalive_interval = Some(interval));
    }

    /// Removes all data, like a new registry on empty disks: it has another cluster id, and its
    /// revisions start again. Restart it to let callers notice.
    pub fn recreate_cluster(&self) {
        self.shared.update(|state| {
            let next = state.cluster + 1;
            state.recreate_cluster(next);
        });
    }

    /// Stops like a killed process: connections are reset and new connections are refused. The data
    /// is kept for a restart.
    pub async fn stop(&mut self) {
        if let Some(running) = self.running.take() {
            running.stop().await;
        }
    }

    /// Restarts at the same address with the same data.
    ///
    /// # Errors
    /// The port is in use.
    pub async fn restart(&mut self) -> io::Result<()> {
        self.stop().await;

        let started = Instant::now();
        let listener = loop {
            match TcpListener::bind(self.address).await {
                Ok(listener) => break listener,
                Err(error) if started.elapsed() > WAIT_TIMEOUT => return Err(error),
                Err(_) => sleep(BIND_BACKOFF).await,
            }
        };
        self.running = Some(ServerHandle::start(listener, &self.shared));
        Ok(())
    }

    /// With `true`, the registry accepts connections but sends and reads nothing, like a hanging
    /// machine.
    pub fn set_unresponsive(&self, unresponsive: bool) {
        if let Some(running) = &self.running {
            let mode = if unresponsive {
                Mode::Unresponsive
            } else {
                Mode::Open
            };
            running.mode.send_replace(mode);
        }
    }
}

impl ServerHandle {
    fn start(listener: TcpListener, shared: &Arc<Shared>) -> Self {
        let mode = watch::Sender::new(Mode::Open);
        let (sender, incoming) = mpsc::channel(BACKLOG);

        let modes = mode.clone();
        let accepting = tokio::spawn(async move {
            loop {
                let Ok((stream, _)) = listener.accept().await else {
                    // No connection could be accepted. This may work again when another connection
                    // ends.
                    sleep(BIND_BACKOFF).await;
                    continue;
                };
                let connection = Connection::new(stream, modes.subscribe());
                if sender.send(Ok::<_, io::Error>(connection)).await.is_err() {
                    return;
                }
            }
        });

        let server = Server::builder()
            .add_service(DiscoveryServer::new(FakeDiscovery(Arc::clone(shared))))
            .add_service(RegistrationServer::new(FakeRegistrations(Arc::clone(
                shared,
            ))))
            .add_service(RoutingServer::new(FakeRouting(Arc::clone(shared))));
        let serving = server.serve_with_incoming(ReceiverStream::new(incoming));
        let serving = tokio::spawn(async move {
            // The server runs until this task is aborted.
            let _ = serving.await;
        });

        Self {
            mode,
            accepting,
            serving,
        }
    }

    async fn stop(mut self) {
        self.mode.send_replace(Mode::Reset);
        self.accepting.abort();
        self.serving.abort();
        // From here on, new connections are refused.
        let _ = (&mut self.accepting).await;
        let _ = (&mut self.serving).await;
    }
}

impl Drop for ServerHandle {
    fn drop(&mut self) {
        self.mode.send_replace(Mode::Reset);
        self.accepting.abort();
        self.serving.abort();
    }
}
