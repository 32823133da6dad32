//! The `tower::Service` that sends each call to an endpoint of a service.

use std::fmt;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use http::{Request, Response};
use http_body_util::BodyExt;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tower::Service;
use trimtab_client_core::explain::Explanation;
use trimtab_client_core::watch::subscriptions::{Source, ViewState};

use crate::call::{CallOptions, RetryPolicy, call};
use crate::client_inner::ClientInner;
use crate::endpoint::context::Protocol;
use crate::endpoint_picker::EndpointPicker;
use crate::error::Error;
use crate::service::ServiceChannel;
use crate::tls::PeerVerification;

/// A warning is logged when the registry has not answered for this time.
const SLOW_CONNECT_THRESHOLD: Duration = Duration::from_secs(5);

/// How long `connect` waits for the registry. gRPC gives a connection the same time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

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
    /// [`ClientBuilder::static_addresses`](crate::ClientBuilder::static_addresses).
    Static,
}

/// Settings of a [`Balancer`]. Created by [`Client::service`](crate::Client::service).
#[derive(Clone)]
#[must_use = "call connect_lazy() or connect() to get the balancer"]
pub struct BalancerBuilder {
    client: Arc<ClientInner>,
    pub(crate) service: String,
    pub(crate) keepalive: Option<Duration>,
    verification: Option<PeerVerification>,
    pub(crate) options: CallOptions,
    has_retry_policy: bool,
    pub(crate) has_trust_setting: bool,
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
        let source = self.channel.subscription().view_state().borrow().source();
        if source == Source::Static {
            Some(ViewSource::Static)
        } else if self.channel.uses_cached_view() {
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
        let response = call(Arc::clone(&self.channel), self.options.clone(), request);
        Box::pin(response.map(|result| -> Result<Response<Body>, Status> {
            let response = result?;
            Ok(response.map(|body| Body::new(body.map_err(Status::from))))
        }))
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
            keepalive: None,
            verification: None,
            options: CallOptions::default(),
            has_retry_policy: false,
            has_trust_setting: false,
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
        self.has_retry_policy = true;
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

    /// Whether requests may be forwarded from end users, who mustn't be able to make an instance
    /// look unhealthy. If so, a request's `grpc-timeout` header is dropped, and a gRPC request that
    /// times out or gets no successful response while its request stream is stalled doesn't count
    /// as an error.
    ///
    /// The default is `false` for a [`Balancer`], because tonic's `Request::set_timeout` uses that
    /// header, and `true` for an [HTTP client](crate::http_client).
    pub fn untrusted_requests(mut self, untrusted: bool) -> Self {
        self.options.is_untrusted = untrusted;
        self.has_trust_setting = true;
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
        self.keepalive = Some(interval);
        self
    }

    /// Uses TLS for all instances of the service, whose certificates this CA has signed. `file` has
    /// one or more CAs in PEM format. It may change. The certificates must be valid for
    /// `server_name`. This process sends no certificate.
    ///
    /// Not needed for instances with a certificate of Trimtab. They prove the identity that
    /// registered them.
    pub fn tls_ca(mut self, file: impl Into<PathBuf>, server_name: impl Into<String>) -> Self {
        self.verification = Some(PeerVerification::CustomCa {
            file: file.into(),
            server_name: server_name.into(),
        });
        self
    }

    /// Sends calls only to instances that prove this identity over TLS, such as
    /// `spiffe://trimtab/service/catalog`. By default, the registry decides: an instance without
    /// TLS gets calls without TLS, and operators can register one.
    pub fn identity(mut self, identity: &str) -> Self {
        self.verification = Some(PeerVerification::Identity(identity.into()));
        self
    }

    /// Returns the balancer at once, also if the service or the registry does not run yet. So
    /// services can start in any order.
    ///
    /// Calls wait up to 5 seconds for the first answer of the registry, and fail with `UNAVAILABLE`
    /// while the service has no instance. With [`wait_for_ready`](Self::wait_for_ready), they wait
    /// for both until their deadline.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the name or a setting for TLS is not valid, or this client watches 1,024
    /// services already.
    pub fn connect_lazy(self) -> Result<Balancer, Error> {
        Ok(Balancer {
            channel: self.http2_channel()?,
            options: self.options,
        })
    }

    /// Returns the balancer when the route of the service is known. Use it in a program that
    /// should fail at its start if the service does not exist.
    ///
    /// # Errors
    /// - The errors of [`connect_lazy`](Self::connect_lazy).
    /// - [`Error::NotFound`]: the service is not registered.
    /// - [`Error::DeadlineExceeded`]: neither the registry nor the cache has answered within 20 seconds.
    /// - [`Error::Unauthenticated`]: only one side uses TLS, or a certificate is refused.
    pub async fn connect(self) -> Result<Balancer, Error> {
        let channel = self.http2_channel()?;
        self.wait_for_route(&channel).await?;
        Ok(Balancer {
            channel,
            options: self.options,
        })
    }

    /// As [`connect_lazy`](Self::connect_lazy), for protocols other than gRPC and HTTP. The picker
    /// selects an endpoint for each call, and your program makes the call.
    ///
    /// An endpoint counts as connected when a TCP connection to it could be opened.
    ///
    /// # Errors
    /// The errors of [`connect_lazy`](Self::connect_lazy). [`Error::Invalid`] also for any other
    /// setting than `timeout` and `wait_for_ready`, because a picker cannot apply it.
    pub fn connect_picker_lazy(self) -> Result<EndpointPicker, Error> {
        Ok(EndpointPicker::new(self.picker_channel()?, &self.options))
    }

    /// As [`connect_picker_lazy`](Self::connect_picker_lazy), but waits up to 20 seconds for the
    /// route.
    ///
    /// # Errors
    /// The errors of [`connect_picker_lazy`](Self::connect_picker_lazy) and of
    /// [`connect`](Self::connect).
    pub async fn connect_picker(self) -> Result<EndpointPicker, Error> {
        let channel = self.picker_channel()?;
        self.wait_for_route(&channel).await?;
        Ok(EndpointPicker::new(channel, &self.options))
    }

    fn picker_channel(&self) -> Result<Arc<ServiceChannel>, Error> {
        let unsupported = [
            ("idempotent", self.options.idempotent),
            ("retry", self.has_retry_policy),
            ("untrusted_requests", self.has_trust_setting),
            ("hedge_after", self.options.hedge_after.is_some()),
            ("keepalive_time", self.keepalive.is_some()),
            ("identity or tls_ca", self.verification.is_some()),
        ];
        if let Some((setting, _)) = unsupported.iter().find(|(_, is_set)| *is_set) {
            return Err(Error::invalid(format!(
                "the picker of {} cannot apply {setting}, because your program makes the calls; \
                 remove that setting",
                self.service
            )));
        }

        self.channel(Protocol::Tcp)
    }

    pub(crate) fn http2_channel(&self) -> Result<Arc<ServiceChannel>, Error> {
        self.channel(Protocol::Http2 {
            keepalive: self.keepalive,
        })
    }

    pub(crate) fn channel(&self, protocol: Protocol) -> Result<Arc<ServiceChannel>, Error> {
        self.client
            .channel(&self.service, protocol, self.verification.as_ref())
    }

    /// Waits until calls use the first view of a service that exists.
    async fn wait_for_route(&self, channel: &ServiceChannel) -> Result<(), Error> {
        let state = tokio::select! {
            state = self.first_view(channel) => state?,
            error = channel.subscription().wait_for_auth_error() => {
                // TLS prevents a connection to the registry, so only the cache can have a view.
                self.cached_view(channel).await.ok_or(error)?
            }
            () = sleep(CONNECT_TIMEOUT) => return Err(self.view_timeout_error(CONNECT_TIMEOUT)),
        };

        if let ViewState::Absent { revision, .. } = state {
            return Err(Error::NotFound(format!(
                "service {:?} is not registered, as of revision {revision}; use connect_lazy if it \
                 may start later",
                self.service
            )));
        }

        channel.first_picker().await;
        Ok(())
    }

    /// Waits until the registry or the cache has a view. There is no time limit.
    async fn first_view(&self, channel: &ServiceChannel) -> Result<ViewState, Error> {
        let mut view_state = channel.subscription().view_state();
        let is_known = |state: &ViewState| !matches!(state, ViewState::Unknown);
        let known = view_state.wait_for(is_known);
        if timeout(SLOW_CONNECT_THRESHOLD, known).await.is_err() {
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

    fn view_timeout_error(&self, limit: Duration) -> Error {
        Error::DeadlineExceeded {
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

impl fmt::Debug for BalancerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BalancerBuilder")
            .field("service", &self.service)
            .finish_non_exhaustive()
    }
}
