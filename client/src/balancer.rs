//! The `tower::Service` that sends each call to an endpoint of a service.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, Response};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tower::Service;
use trimtab_client_core::explain::Explanation;
use trimtab_client_core::watch::subscriptions::ViewState;

use crate::call::{CallOptions, RetryPolicy, call};
use crate::client_inner::ClientInner;
use crate::endpoint::subchannel::Protocol;
use crate::endpoint::tls::Proof;
use crate::endpoint_picker::EndpointPicker;
use crate::error::Error;
use crate::service::ServiceChannel;

/// A warning is logged when the registry has not answered for this time.
const SLOW_START: Duration = Duration::from_secs(5);

/// Calls one service. Cheap to clone. Give it to a client that tonic generated, in place of a
/// `Channel`.
///
/// Each call goes to a connected endpoint. The weights of the route choose the group, the route's
/// policy chooses the endpoint within it. When no endpoint of a group with weight is connected, its
/// calls go to the other groups with weight, then to groups in standby, then to dark groups.
///
/// All balancers of a service that one [`Client`](crate::Client) created share their connections.
/// `poll_ready` is always ready. [`BalancerBuilder::wait_for_ready`] sets what happens when no
/// endpoint is connected.
#[derive(Clone)]
pub struct Balancer {
    channel: Arc<ServiceChannel>,
    options: CallOptions,
}

/// The origin of the routes in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ViewSource {
    /// The registry.
    Registry,
    /// The cache of an earlier process. The registry has not answered since this process started.
    /// See [`ClientBuilder::cache_dir`](crate::ClientBuilder::cache_dir).
    Disk,
}

/// Settings of a [`Balancer`]. Created by [`Client::service`](crate::Client::service). Await it to
/// get the balancer.
#[derive(Clone)]
#[must_use = "await it to get the balancer"]
pub struct BalancerBuilder {
    client: Arc<ClientInner>,
    service: String,
    protocol: Protocol,
    proof: Option<Proof>,
    options: CallOptions,
    startup_timeout: Option<Duration>,
    allow_missing: bool,
}

// === impl Balancer ===

impl Balancer {
    /// The name of the service.
    pub fn service_name(&self) -> &str {
        self.channel.service()
    }

    /// The revision of the route in use; 0 before the first route is known.
    pub fn revision(&self) -> u64 {
        self.channel.revision()
    }

    /// The origin of the route in use; `None` before the first route is known.
    pub fn source(&self) -> Option<ViewSource> {
        if self.channel.uses_cached_view() {
            Some(ViewSource::Disk)
        } else {
            (self.revision() > 0).then_some(ViewSource::Registry)
        }
    }

    /// Reports for each instance whether it takes calls now, and why not. Print the result as a
    /// table.
    pub fn explain(&self) -> Explanation {
        self.channel.explain()
    }
}

impl Service<Request<Body>> for Balancer {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(call(
            Arc::clone(&self.channel),
            self.options.clone(),
            request,
        ))
    }
}

impl fmt::Debug for Balancer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Balancer")
            .field("service", &self.service_name())
            .field("revision", &self.revision())
            .finish_non_exhaustive()
    }
}

// === impl BalancerBuilder ===

impl BalancerBuilder {
    pub(crate) fn new(client: Arc<ClientInner>, service: String) -> Self {
        Self {
            client,
            service,
            protocol: Protocol::Http2 { keepalive: None },
            proof: None,
            options: CallOptions::default(),
            startup_timeout: None,
            allow_missing: false,
        }
    }

    /// Lets calls wait until an endpoint is connected, as gRPC's wait-for-ready does. Such calls
    /// should have a deadline.
    ///
    /// By default a call fails at once with `UNAVAILABLE` when no endpoint can be reached. It only
    /// waits while connections are being opened, or while all endpoints have as many calls as they
    /// allow. At most 10,000 calls wait.
    pub fn wait_for_ready(mut self, wait: bool) -> Self {
        self.options.wait_for_ready = wait;
        self
    }

    /// Marks all calls as idempotent: to process a call twice has the same effect as once.
    /// Idempotent calls are retried by the default [`RetryPolicy`], or by the policy of
    /// [`retry`](Self::retry). [`Idempotent`](crate::Idempotent) marks one request.
    pub fn idempotent(mut self, idempotent: bool) -> Self {
        self.options.idempotent = idempotent;
        self
    }

    /// Sets how idempotent calls are retried. It does not mark calls as idempotent.
    pub fn retry(mut self, policy: RetryPolicy) -> Self {
        self.options.retry = Arc::new(policy);
        self
    }

    /// Hedges idempotent calls. If there is no response after this time, the call is also sent to
    /// another endpoint. This is repeated after the same time. The first response is used. The
    /// [`RetryPolicy`] limits the attempts. Default: off.
    pub fn hedge_after(mut self, delay: Duration) -> Self {
        self.options.hedge_after = Some(delay);
        self
    }

    /// The time limit of each call, for the whole response. An earlier deadline of the call itself
    /// applies instead. Default: no limit. The instance receives the remaining time as
    /// `grpc-timeout`.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    /// Sends an HTTP/2 ping on each connection at this interval. A connection without an answer for
    /// 20 seconds is closed. Default: no pings.
    ///
    /// gRPC servers in C++, Python, Go and Java close a connection with `too_many_pings` when pings
    /// come more often than every 5 minutes, unless they are configured otherwise. Lost machines
    /// and stuck processes are noticed without pings. Use pings where a proxy closes idle
    /// connections.
    pub fn keepalive_time(mut self, interval: Duration) -> Self {
        self.protocol = Protocol::Http2 {
            keepalive: Some(interval),
        };
        self
    }

    /// Uses TLS for all instances of the service, whose certificates this CA has signed. `file` has
    /// one or more CAs in PEM format. It may change. The certificates must be valid for
    /// `server_name`. This process sends no certificate.
    ///
    /// Not needed for instances that registered with [`tls`](crate::RegistrationBuilder::tls). They
    /// prove the identity that registered them.
    pub fn tls_ca(mut self, file: impl Into<PathBuf>, server_name: impl Into<String>) -> Self {
        self.proof = Some(Proof::OwnCa {
            file: file.into(),
            server_name: server_name.into(),
        });
        self
    }

    /// Sends calls only to instances that prove this identity over TLS, such as
    /// `spiffe://trimtab/service/catalog`. By default, the registry decides: an instance without
    /// TLS gets calls without TLS, and operators can register one.
    pub fn identity(mut self, identity: &str) -> Self {
        self.proof = Some(Proof::Identity(identity.into()));
        self
    }

    /// Fails with [`Error::Deadline`] if neither the registry nor the cache has the service within
    /// this time. Default: no limit. A process that starts while the registry is unavailable then
    /// waits for the registry.
    pub fn startup_timeout(mut self, limit: Duration) -> Self {
        self.startup_timeout = Some(limit);
        self
    }

    /// Accepts a service that has no registered instance yet. By default, this is
    /// [`Error::NotFound`].
    pub fn allow_missing(mut self) -> Self {
        self.allow_missing = true;
        self
    }

    /// Waits until the routes of the service are known, then returns the balancer. Awaiting the
    /// builder does the same.
    ///
    /// # Errors
    /// [`Error::NotFound`]: the service is not registered. [`Error::Deadline`]: see
    /// [`startup_timeout`](Self::startup_timeout). [`Error::Invalid`]: the name is not valid, or
    /// this client watches 1,024 services already. [`Error::Unauthenticated`]: only one side uses
    /// TLS, or a certificate is refused.
    pub async fn build(self) -> Result<Balancer, Error> {
        let channel = self.ready_channel().await?;
        Ok(Balancer {
            channel,
            options: self.options,
        })
    }

    /// Returns the balancer at once. Calls wait up to 5 seconds for the first routes. With
    /// [`wait_for_ready`](Self::wait_for_ready), they wait until their deadline.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the name is not valid, or this client watches 1,024 services already.
    pub fn build_lazy(self) -> Result<Balancer, Error> {
        Ok(Balancer {
            channel: self.channel()?,
            options: self.options,
        })
    }

    /// For protocols other than HTTP/2. Returns a picker that selects an endpoint for each call.
    /// Your program makes the calls.
    ///
    /// An endpoint counts as connected when a TCP connection to it could be opened.
    ///
    /// # Errors
    /// As [`build`](Self::build).
    pub async fn build_picker(mut self) -> Result<EndpointPicker, Error> {
        self.protocol = Protocol::Tcp;
        let channel = self.ready_channel().await?;
        Ok(EndpointPicker::new(channel, &self.options))
    }

    fn channel(&self) -> Result<Arc<ServiceChannel>, Error> {
        let proof = self.proof.as_ref();
        self.client.channel(&self.service, self.protocol, proof)
    }

    /// Returns the channel of the service when it has its first view.
    async fn ready_channel(&self) -> Result<Arc<ServiceChannel>, Error> {
        let channel = self.channel()?;
        let first_view = async {
            tokio::select! {
                state = self.first_view(&channel) => state,
                error = channel.subscription().until_untrusted() => {
                    self.cached_view(&channel).await.ok_or(error)
                }
            }
        };
        let state = match self.startup_timeout {
            None => first_view.await?,
            Some(limit) => match timeout(limit, first_view).await {
                Ok(state) => state?,
                Err(_) => {
                    let cached = self.cached_view(&channel).await;
                    cached.ok_or_else(|| self.no_view_within(limit))?
                }
            },
        };
        if let ViewState::Absent { revision, .. } = state
            && !self.allow_missing
        {
            return Err(Error::NotFound(format!(
                "service {:?} is not registered, as of revision {revision}",
                self.service
            )));
        }
        channel.first_picker().await;
        Ok(channel)
    }

    /// Waits until the registry or the cache has a view. There is no time limit.
    async fn first_view(&self, channel: &ServiceChannel) -> Result<ViewState, Error> {
        let mut view_state = channel.subscription().view_state();
        let is_known = |state: &ViewState| !matches!(state, ViewState::Unknown);
        let known = view_state.wait_for(is_known);
        if timeout(SLOW_START, known).await.is_err() {
            tracing::warn!(
                service = self.service,
                replicas = self.endpoints(),
                "no replica of the registry answers, waiting for one"
            );
        }
        let known = view_state.wait_for(is_known).await;
        known.map(|state| state.clone()).map_err(|_| Error::Closed)
    }

    /// Reads the cache at once, because the wait for the registry is over.
    async fn cached_view(&self, channel: &ServiceChannel) -> Option<ViewState> {
        self.client.use_cached_view(channel.service()).await;
        let state = channel.subscription().view_state().borrow().clone();
        (!matches!(state, ViewState::Unknown)).then_some(state)
    }

    fn no_view_within(&self, limit: Duration) -> Error {
        Error::Deadline {
            waiting_for: format!(
                "the first view of {} from any of {}",
                self.service,
                self.endpoints()
            ),
            after: limit,
        }
    }

    fn endpoints(&self) -> String {
        let endpoints: Vec<&str> = self.client.replicas().endpoints().collect();
        endpoints.join(", ")
    }
}

impl IntoFuture for BalancerBuilder {
    type Output = Result<Balancer, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.build())
    }
}

impl fmt::Debug for BalancerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BalancerBuilder")
            .field("service", &self.service)
            .finish_non_exhaustive()
    }
}
