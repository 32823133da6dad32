//! Runs an instance's server and sequences its registration, drain and shutdown.

use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, join};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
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
use crate::shutdown::shutdown_signals;

/// Extra time for a timed-out drain to return the list of callers that haven't acked.
const DRAIN_MARGIN: Duration = Duration::from_millis(100);

/// How long to let callers close their own connections after the drain. An HTTP/1.1 request that is
/// still in transit would fail if the server closed the connection first.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// A service instance that is bound to a port and ready to serve. Created by
/// [`Client::instance`](crate::Client::instance).
#[must_use = "call serve() to accept requests"]
pub struct Instance {
    pub(super) local_addr: SocketAddr,
    pub(super) incoming: Incoming,
    /// The pending registration, or `None` if another process registers this instance.
    pub(super) registration: Option<Registration>,
    /// Becomes `true` when the registry accepts the first registration.
    pub(super) is_registered: watch::Sender<bool>,
    pub(super) readiness: ReadinessHandle,
    /// A custom shutdown trigger, or `None` to use SIGTERM and Ctrl-C.
    pub(super) signal: Option<BoxFuture<'static, ()>>,
    pub(super) drain_timeout: Duration,
    pub(super) drain_delay: Duration,
    pub(super) grace_period: Duration,
}

/// A future that resolves when an [`Instance`] has drained and its server should shut down.
///
/// Give a clone to each long-lived stream, so that it can finish cleanly instead of delaying
/// shutdown.
#[derive(Debug)]
pub struct Shutdown {
    token: CancellationToken,
    cancelled: Pin<Box<WaitForCancellationFutureOwned>>,
}

/// How far the shutdown has been escalated. Each signal cancels the next token.
#[derive(Default)]
struct Escalation {
    stop: CancellationToken,
    skip_drain: CancellationToken,
    skip_grace_period: CancellationToken,
}

// === impl Instance ===

impl Instance {
    /// Returns the listener's local address.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns a future that resolves to `true` once the registry has accepted the instance.
    ///
    /// [`serve`](Self::serve) registers in the background, so an open port doesn't mean that
    /// callers can discover the instance. Await this alongside `serve`, for example to tell a
    /// process manager that startup is complete. It has no timeout and doesn't wait for
    /// [`readiness`](crate::InstanceBuilder::readiness).
    ///
    /// The future resolves to `false` if the instance stops before registering, and does so
    /// immediately if [`register`](crate::InstanceBuilder::register) is disabled.
    pub fn registered(&self) -> impl Future<Output = bool> + Send + use<> {
        let registers = self.registration.is_some();
        let mut is_registered = self.is_registered.subscribe();
        async move { registers && is_registered.wait_for(|value| *value).await.is_ok() }
    }

    /// Runs a server until SIGTERM, Ctrl-C or the group's teardown.
    ///
    /// `server` receives the incoming connections and a graceful shutdown signal. It starts
    /// immediately, even if the registry is unavailable, while the instance registers in the
    /// background.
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
    /// # Graceful shutdown
    ///
    /// With the default settings, shutdown takes less than 27 seconds, even during a registry
    /// outage:
    ///
    /// 1. The instance waits up to [`drain_timeout`](crate::InstanceBuilder::drain_timeout) for
    ///    callers to stop sending new requests, and then for any
    ///    [`drain_delay`](crate::InstanceBuilder::drain_delay).
    /// 2. [`Shutdown`] resolves within another second, and the server finishes its in-flight
    ///    requests.
    /// 3. Connections that are still open after the
    ///    [`grace_period`](crate::InstanceBuilder::grace_period) are closed.
    /// 4. The instance deregisters, waiting up to 5 seconds. Because this comes last, a teardown
    ///    doesn't complete while the instance is still serving.
    ///
    /// A second SIGTERM or Ctrl-C skips the first step, and a third skips the grace period.
    ///
    /// Tokio never uninstalls its signal handlers, so SIGTERM won't terminate a process that keeps
    /// running after this method returns.
    ///
    /// # Errors
    ///
    /// Fails like [`RegistrationBuilder::start`](crate::RegistrationBuilder::start) if the registry
    /// rejects the initial registration. Later rejections are only logged, so that one bad
    /// certificate can't stop every instance.
    ///
    /// Returns [`Error::Serve`] if the server fails or the signal handlers can't be installed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes all connections immediately.
    pub async fn serve<F, E>(
        self,
        server: impl FnOnce(Incoming, Shutdown) -> F,
    ) -> Result<(), Error>
    where
        F: IntoFuture<Output = Result<(), E>>,
        E: Into<BoxError>,
    {
        let signals = match self.signal {
            Some(signal) => signal.into_stream().fuse().boxed(),
            None => shutdown_signals().map_err(|error| Error::Serve(error.into()))?,
        };
        let escalation = Escalation::default();

        let connections = self.incoming.connections();
        // `TaskTracker::wait` only returns once the tracker is closed. A closed tracker still
        // accepts new connections, so it's safe to close it up front.
        connections.open.close();
        let abort_connections = connections.abort.drop_guard();
        let drained = CancellationToken::new();
        let server_ended = CancellationToken::new();

        let server = server(self.incoming, Shutdown::new(drained.clone())).into_future();
        let serving = async {
            let mut server_result = Ok(());
            let last_requests = async {
                server_result = server.await.map_err(|error| Error::Serve(error.into()));
                server_ended.cancel();
                // Servers don't wait for upgraded connections, such as WebSockets.
                connections.open.wait().await;
            };
            tokio::select! {
                () = last_requests => {}
                () = escalation.skip_grace_period.cancelled() => {}
                () = drained.cancelled().then(|()| sleep(self.grace_period)) => tracing::warn!(
                    connections = connections.open.len(),
                    grace_period = ?self.grace_period,
                    "grace period expired; closing the remaining connections"
                ),
            }
            drop(abort_connections);
            server_result
        };

        let draining = async {
            // Also drain if the server exits on its own.
            let stop = server_ended
                .run_until_cancelled(escalation.stop.cancelled())
                .map(drop);
            let registration = self.registration.as_ref();
            let result = run_until_drained(
                registration,
                self.is_registered,
                self.readiness,
                stop,
                self.drain_timeout,
            )
            .await;

            if result.is_ok() {
                server_ended
                    .run_until_cancelled(sleep(self.drain_delay))
                    .await;
            }
            let _ = timeout(LINGER_TIMEOUT, connections.open.wait()).await;
            result
        };
        let registering = async {
            let result = escalation.skip_drain.run_until_cancelled(draining).await;
            drained.cancel();
            result.unwrap_or(Ok(()))
        };

        let (server_result, registration_result) = tokio::select! {
            results = join(serving, registering) => results,
            never = escalation.follow(signals) => match never {},
        };

        if let Some(registration) = self.registration {
            deregister(registration).await;
        }
        server_result.and(registration_result)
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
        // Poll `readiness` first, so that the initial registration already has the right status.
        biased;
        () = readiness.report(registration) => {}
        Err(rejection) = &mut registering => return Err(rejection),
        () = stop => tracing::info!("draining: shutdown requested"),
        () = registration.shutdown_requested() => {
            tracing::info!("draining: the group is being torn down");
        }
    }

    // Keep polling any in-progress registration during the drain. If we dropped that request, the
    // registry could still grant a lease, and we would never know to release it.
    tokio::select! {
        biased;
        () = drain(registration, drain_timeout) => {}
        () = registering.then(|_| pending()) => {}
    }
    Ok(())
}

/// Waits for callers to stop sending new requests.
///
/// Failures are only logged, since callers will still notice when their connections close.
async fn drain(registration: &Registration, limit: Duration) {
    let stopping = registration.stop_traffic(limit);
    match timeout(limit.saturating_add(DRAIN_MARGIN), stopping).await {
        Ok(Ok(drained)) if drained.complete => tracing::info!("drained"),
        Ok(Ok(drained)) => {
            tracing::warn!(callers = ?drained.laggards, "some callers have not confirmed the drain");
        }
        Ok(Err(error)) => tracing::warn!(%error, "failed to drain; shutting down anyway"),
        Err(_) => tracing::warn!("drain timed out waiting for the registry; shutting down anyway"),
    }
}

async fn deregister(registration: Registration) {
    match timeout(DEFAULT_TIMEOUT, registration.deregister()).await {
        Ok(Ok(())) => tracing::info!("stopped"),
        Ok(Err(error)) => {
            tracing::warn!(%error, "failed to deregister; leaving the lease to expire")
        }
        Err(_) => tracing::warn!("deregistration timed out; leaving the lease to expire"),
    }
}

// === impl Escalation ===

impl Escalation {
    async fn follow(&self, mut signals: BoxStream<'static, ()>) -> Infallible {
        if signals.next().await.is_some() {
            self.stop.cancel();
        }
        if signals.next().await.is_some() {
            tracing::warn!("second signal; skipping any drain. A third closes open connections");
            self.skip_drain.cancel();
        }
        if signals.next().await.is_some() {
            tracing::warn!("received a third signal; closing the remaining connections");
            self.skip_grace_period.cancel();
        }
        pending().await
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
