//! Runs the server of an instance, and registers, drains and stops it in the right order.

use std::fmt;
use std::future::pending;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tower::BoxError;

use crate::error::Error;
use crate::incoming::listener::Incoming;
use crate::instance::readiness::ReadinessHandle;
use crate::registration::Registration;
use crate::registration::registered::NO_TIMEOUT;
use crate::registry::replicas::DEFAULT_TIMEOUT;
use crate::shutdown::shutdown_signal;

/// The time that a drain gets beyond its limit, to return the callers that have not confirmed it.
const DRAIN_MARGIN: Duration = Duration::from_millis(100);

/// After the drain, callers get this time to close their connections. A request may still be on
/// its way, and with HTTP/1.1 it fails if the server closes the idle connection first.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// One instance of a service, with an open port. Created by
/// [`Client::instance`](crate::Client::instance).
#[must_use = "call serve() to accept calls"]
pub struct Instance {
    pub(super) local_addr: SocketAddr,
    pub(super) incoming: Incoming,
    /// The registration, which has no lease yet. `None`: another program registers this process.
    pub(super) registration: Option<Registration>,
    /// Becomes `true` when the registry accepts the first registration.
    pub(super) is_registered: watch::Sender<bool>,
    pub(super) readiness: ReadinessHandle,
    /// The future that stops the instance. `None`: SIGTERM and Ctrl-C stop it.
    pub(super) signal: Option<BoxFuture<'static, ()>>,
    pub(super) drain_timeout: Duration,
    pub(super) grace_period: Duration,
}

/// A future that returns when an [`Instance`] is drained, and its server must shut down gracefully.
///
/// Give a clone to each endless stream, so that it ends in order and does not delay the stop.
#[derive(Debug)]
pub struct Shutdown {
    token: CancellationToken,
    cancelled: Pin<Box<WaitForCancellationFutureOwned>>,
}

// === impl Instance ===

impl Instance {
    /// The address of the listener.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns a future that ends with `true` when the registry has accepted the instance.
    ///
    /// [`serve`](Self::serve) registers in the background, so an open port does not mean that
    /// callers can find the instance. Await this future beside `serve`, for example to tell a
    /// process manager that the start is complete. It has no time limit, and does not wait for
    /// [`readiness`](crate::InstanceBuilder::readiness).
    ///
    /// It ends with `false` if the instance ends without a registration. If the instance does not
    /// [`register`](crate::InstanceBuilder::register) itself, that is known at once.
    pub fn registered(&self) -> impl Future<Output = bool> + Send + use<> {
        let registers = self.registration.is_some();
        let mut is_registered = self.is_registered.subscribe();
        async move { registers && is_registered.wait_for(|value| *value).await.is_ok() }
    }

    /// Runs a server until SIGTERM, Ctrl-C, or the teardown of its group.
    ///
    /// `server` gets the connections, and the signal for its graceful shutdown. It serves at once,
    /// also while the registry is unavailable. The instance registers in the background.
    ///
    /// ```no_run
    /// # use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
    /// # use trimtab_client::{Client, Error};
    /// # async fn run(client: Client, catalog: impl Catalog) -> Result<(), Error> {
    /// let server = tonic::transport::Server::builder().add_service(CatalogServer::new(catalog));
    /// let instance = client.instance("catalog").bind("0.0.0.0:8080").await?;
    /// instance.serve(|incoming, stop| server.serve_with_incoming_shutdown(incoming, stop)).await
    /// # }
    /// ```
    ///
    /// With axum, the closure returns `axum::serve(incoming, app).with_graceful_shutdown(stop)`.
    ///
    /// The instance stops in these steps. By default they take less than 27 seconds, also
    /// without the registry.
    ///
    /// 1. It waits until its callers send no new calls, at most for the
    ///    [`drain_timeout`](crate::InstanceBuilder::drain_timeout).
    /// 2. Within another second, [`Shutdown`] returns. Then the last calls end.
    /// 3. After the [`grace_period`](crate::InstanceBuilder::grace_period), it closes the
    ///    connections that are still open.
    /// 4. It deregisters, for at most 5 seconds. So a teardown ends only when it serves nothing.
    ///
    /// Dropping the future closes all connections at once. Tokio keeps its signal handlers, so
    /// SIGTERM does not end a program that continues after this function.
    ///
    /// # Errors
    /// The registry has refused the first registration, as in
    /// [`RegistrationBuilder::start`](crate::RegistrationBuilder::start). Later refusals are only
    /// logged, so that one wrong certificate cannot stop all instances. [`Error::Serve`]: the
    /// server has returned an error, or the process cannot listen for signals.
    pub async fn serve<F, E>(
        self,
        server: impl FnOnce(Incoming, Shutdown) -> F,
    ) -> Result<(), Error>
    where
        F: IntoFuture<Output = Result<(), E>>,
        E: Into<BoxError>,
    {
        let signal = match self.signal {
            Some(signal) => signal,
            None => shutdown_signal()
                .map_err(|error| Error::Serve(error.into()))?
                .boxed(),
        };

        let connections = self.incoming.connections();
        // `TaskTracker::wait` returns only for a closed tracker. Closing it refuses no connection;
        // it only lets `wait` return whenever no connection is open.
        connections.open.close();
        let abort_connections = connections.abort.drop_guard();
        let drained = CancellationToken::new();
        let server_ended = CancellationToken::new();

        let server = server(self.incoming, Shutdown::new(drained.clone())).into_future();
        let serving = async {
            let mut served = Ok(());
            let last_requests = async {
                served = server.await.map_err(|error| Error::Serve(error.into()));
                server_ended.cancel();
                // The server has not waited for upgraded connections, such as WebSockets.
                connections.open.wait().await;
            };
            tokio::select! {
                () = last_requests => {}
                () = drained.cancelled().then(|()| sleep(self.grace_period)) => tracing::warn!(
                    connections = connections.open.len(),
                    grace_period = ?self.grace_period,
                    "closing the connections that are still open"
                ),
            }
            drop(abort_connections);
            served
        };

        let registering = async {
            // The instance is also drained if its server ends by itself.
            let stop = server_ended.run_until_cancelled(signal).map(drop);
            let registration = self.registration.as_ref();
            let result = run_until_drained(
                registration,
                self.is_registered,
                self.readiness,
                stop,
                self.drain_timeout,
            )
            .await;
            let _ = timeout(LINGER_TIMEOUT, connections.open.wait()).await;
            drained.cancel();
            result
        };

        let (served, registered) = tokio::join!(serving, registering);

        if let Some(registration) = self.registration {
            deregister(registration).await;
        }
        served.and(registered)
    }
}

impl fmt::Debug for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Instance")
            .field("local_addr", &self.local_addr)
            .field("registration", &self.registration)
            .finish_non_exhaustive()
    }
}

/// Registers the instance and reports its readiness, then drains it after `stop` or a teardown.
async fn run_until_drained(
    registration: Option<&Registration>,
    is_registered: watch::Sender<bool>,
    readiness: ReadinessHandle,
    stop: impl Future<Output = ()>,
    drain_timeout: Duration,
) -> Result<(), Error> {
    let Some(registration) = registration else {
        stop.await;
        return Ok(());
    };

    let registering = async {
        registration.register_with_timeout(NO_TIMEOUT).await?;
        is_registered.send_replace(true);
        Ok(())
    };

    let mut registering = pin!(registering.fuse());
    tokio::select! {
        // Readiness goes first, so that the initial registration already has the right status.
        biased;
        () = readiness.report(registration) => {}
        Err(rejection) = &mut registering => return Err(rejection),
        () = stop => tracing::info!("draining, because the instance was told to stop"),
        () = registration.shutdown_requested() => {
            tracing::info!("draining, because the group is torn down");
        }
    }

    // An attempt to register may be under way, and is still polled during the drain. If it were
    // dropped, the registry could grant a lease that this process does not know and cannot remove.
    tokio::select! {
        biased;
        () = drain(registration, drain_timeout) => {}
        () = registering.then(|_| pending()) => {}
    }
    Ok(())
}

/// Waits until callers send no new calls. If that fails, they still notice that the server closes
/// their connections.
async fn drain(registration: &Registration, limit: Duration) {
    let stopping = registration.stop_traffic(limit);
    match timeout(limit.saturating_add(DRAIN_MARGIN), stopping).await {
        Ok(Ok(drained)) if drained.complete => tracing::info!("drained"),
        Ok(Ok(drained)) => {
            tracing::warn!(callers = ?drained.laggards, "some callers have not confirmed the drain");
        }
        Ok(Err(error)) => tracing::warn!(%error, "stopping without a drain"),
        Err(_) => tracing::warn!("stopping without a drain, because the registry does not answer"),
    }
}

async fn deregister(registration: Registration) {
    match timeout(DEFAULT_TIMEOUT, registration.deregister()).await {
        Ok(Ok(())) => tracing::info!("stopped"),
        Ok(Err(error)) => tracing::warn!(%error, "not deregistered, so the lease will expire"),
        Err(_) => tracing::warn!("the registry does not answer, so the lease will expire"),
    }
}

// === impl Shutdown ===

impl Shutdown {
    fn new(token: CancellationToken) -> Self {
        Self {
            cancelled: Box::pin(token.clone().cancelled_owned()),
            token,
        }
    }
}

impl Clone for Shutdown {
    fn clone(&self) -> Self {
        Self::new(self.token.clone())
    }
}

impl Future for Shutdown {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.cancelled.as_mut().poll(cx)
    }
}
