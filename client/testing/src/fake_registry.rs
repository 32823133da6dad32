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

/// Timeout for every wait, generous enough for a heavily loaded test machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Backoff after a failed `bind` or `accept`.
const BIND_BACKOFF: Duration = Duration::from_millis(5);

/// Maximum number of accepted connections queued for the gRPC server.
const BACKLOG: usize = 16;

/// The initial cluster ID.
const INITIAL_CLUSTER_ID: u64 = 1;

/// An in-process, single-replica registry that a test controls.
///
/// Dropping it closes all connections. See the [crate documentation](crate) for examples.
#[derive(Debug)]
pub struct FakeRegistry {
    address: SocketAddr,
    shared: Arc<Shared>,
    server: Option<ServerHandle>,
    /// Prevents other tests from taking the port while the registry is stopped.
    _reservation: Option<TcpSocket>,
}

#[derive(Debug)]
struct ServerHandle {
    mode: watch::Sender<Mode>,
    accept_task: JoinHandle<()>,
    serve_task: JoinHandle<()>,
}

impl FakeRegistry {
    /// Starts an empty registry on an ephemeral port on 127.0.0.1.
    ///
    /// # Errors
    ///
    /// Returns an error if no port can be bound.
    pub async fn start() -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        shared.state().cluster = INITIAL_CLUSTER_ID;

        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
        let address = socket.local_addr()?;

        // Only Linux lets a listener share its address with a bound, non-listening socket.
        let reservation = cfg!(target_os = "linux").then_some(socket);
        let listener = TcpListener::bind(address).await?;
        Ok(Self {
            address,
            _reservation: reservation,
            server: Some(ServerHandle::start(listener, &shared)),
            shared,
        })
    }

    /// Returns the address to pass to [`Client::new`](trimtab_client::Client::new).
    ///
    /// The address is stable across restarts.
    pub fn endpoint(&self) -> String {
        self.address.to_string()
    }

    /// Creates or replaces a service, and returns the new revision.
    ///
    /// As in a real registry, a group that loses its weight becomes a standby group.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] unless the weights sum to 10,000 or 0.
    pub fn publish(&self, service: FakeService) -> Result<u64, Error> {
        self.shared.update(|state| state.publish(service))
    }

    /// Modifies an existing service, and returns the new revision.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotFound`] if the service doesn't exist, or [`Error::Invalid`] if the new
    /// weights sum to neither 10,000 nor 0.
    pub fn change(
        &self,
        service: &str,
        change: impl FnOnce(&mut FakeService),
    ) -> Result<u64, Error> {
        self.shared.update(|state| {
            let mut definition = state.service(service).cloned().ok_or_else(|| {
                Error::NotFound(format!("service {service:?} was never published").into())
            })?;
            change(&mut definition);
            state.publish(definition)
        })
    }

    /// Removes a service, and returns the resulting revision.
    ///
    /// Callers are notified that the service is no longer registered.
    pub fn remove(&self, service: &str) -> u64 {
        self.shared.update(|state| state.remove(service))
    }

    /// Returns a snapshot of the connected callers, registered instances and reported load.
    pub fn clients(&self) -> Clients {
        self.shared.state().clients()
    }

    /// Waits until `condition` holds, and returns the snapshot that satisfied it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DeadlineExceeded`] after one minute, with `description` in its message.
    pub async fn until(
        &self,
        description: &str,
        condition: impl Fn(&Clients) -> bool,
    ) -> Result<Clients, Error> {
        let mut changes = self.shared.changed.subscribe();
        let wait = async {
            loop {
                changes.borrow_and_update();
                let clients = self.clients();
                if condition(&clients) {
                    return clients;
                }
                if changes.changed().await.is_err() {
                    pending::<()>().await;
                }
            }
        };

        timeout(WAIT_TIMEOUT, wait).await.map_err(|_| {
            Error::deadline_exceeded(
                format!("{description} (clients: {:?})", self.clients()),
                WAIT_TIMEOUT,
            )
        })
    }

    /// Asks an instance to shut down, as a teardown would.
    ///
    /// The instance is notified in its next keepalive response.
    pub fn retire(&self, service: &str, id: &str) {
        self.shared.update(|state| state.retire(service, id));
    }

    /// Expires an instance's lease.
    ///
    /// Callers are notified immediately, and the instance finds out on its next keepalive.
    pub fn expire(&self, service: &str, id: &str) {
        self.shared.update(|state| state.expire(service, id));
    }

    /// Rejects new registrations with `reason`, or resumes accepting them if it is `None`.
    pub fn reject_registrations(&self, reason: Option<&str>) {
        self.shared
            .update(|state| state.rejection = reason.map(str::to_owned));
    }

    /// Sets the keepalive interval for future registrations. Defaults to a third of the TTL.
    pub fn set_keepalive_interval(&self, interval: Duration) {
        self.shared
            .update(|state| state.keepalive_interval = Some(interval));
    }

    /// Simulates rebuilding the registry from scratch.
    ///
    /// This discards all state, changes the cluster ID and resets the revision. Follow it with
    /// [`restart`](Self::restart) so that callers reconnect and see the new cluster.
    pub fn recreate_cluster(&self) {
        self.shared.update(|state| {
            let next = state.cluster + 1;
            state.recreate_cluster(next);
        });
    }

    /// Simulates a crash by resetting open connections and refusing new ones.
    ///
    /// State is preserved for [`restart`](Self::restart).
    pub async fn stop(&mut self) {
        if let Some(server) = self.server.take() {
            server.stop().await;
        }
    }

    /// Restarts the registry with the same address and state.
    ///
    /// # Errors
    ///
    /// Returns an error if the port can't be bound within a minute.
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
        self.server = Some(ServerHandle::start(listener, &self.shared));
        Ok(())
    }

    /// Starts or stops simulating a hung registry.
    ///
    /// While unresponsive, the registry accepts connections but doesn't read from or write to them.
    pub fn set_unresponsive(&self, unresponsive: bool) {
        if let Some(server) = &self.server {
            let mode = if unresponsive {
                Mode::Unresponsive
            } else {
                Mode::Open
            };
            server.mode.send_replace(mode);
        }
    }
}

impl ServerHandle {
    fn start(listener: TcpListener, shared: &Arc<Shared>) -> Self {
        let mode = watch::Sender::new(Mode::Open);
        let (sender, incoming) = mpsc::channel(BACKLOG);

        let modes = mode.clone();
        let accept_task = tokio::spawn(async move {
            loop {
                let Ok((stream, _)) = listener.accept().await else {
                    // Errors such as running out of file descriptors are temporary.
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
        let serve = server.serve_with_incoming(ReceiverStream::new(incoming));
        let serve_task = tokio::spawn(async move {
            // The server runs until this task is aborted.
            let _ = serve.await;
        });

        Self {
            mode,
            accept_task,
            serve_task,
        }
    }

    async fn stop(mut self) {
        self.mode.send_replace(Mode::Reset);
        self.accept_task.abort();
        self.serve_task.abort();
        // Wait for the listener to be dropped, so that new connections are refused on return.
        let _ = (&mut self.accept_task).await;
        let _ = (&mut self.serve_task).await;
    }
}

impl Drop for ServerHandle {
    fn drop(&mut self) {
        self.mode.send_replace(Mode::Reset);
        self.accept_task.abort();
        self.serve_task.abort();
    }
}
