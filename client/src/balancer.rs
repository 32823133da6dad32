//! A `tower::Service` that load balances gRPC requests across a service's instances.

use std::fmt;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use http::{Request, Response};
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;
use tower::Service;
use trimtab_client_core::explain::Explanation;
use trimtab_client_core::watch::subscriptions::Source;

use crate::call::{CallOptions, RetryPolicy, call};
use crate::client_inner::ClientInner;
use crate::endpoint::context::Protocol;
use crate::endpoint::http2::Http2Settings;
use crate::error::Error;
use crate::first_view::wait_for_route;
use crate::service::ServiceChannel;
use crate::tls::PeerVerification;

/// A load-balanced gRPC channel to one service.
///
/// Pass a `Balancer` to a tonic-generated client in place of a `Channel`. It's cheap to clone, and
/// balancers from the same [`Client`](crate::Client) share connections if they have the same
/// service and connection settings.
///
/// For each request, the route's weights select a group and its policy selects a connected instance
/// in that group. If a group is unreachable, its traffic fails over to the other weighted groups,
/// and then according to the route's [`FallbackPolicy`](crate::policy::FallbackPolicy).
///
/// `poll_ready` always reports ready. Use [`BalancerBuilder::wait_for_ready`] to control what
/// happens when no instance is connected.
#[derive(Clone)]
pub struct Balancer {
    channel: Arc<ServiceChannel>,
    options: CallOptions,
}

/// Where a balancer's current view came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ViewSource {
    /// The registry.
    Registry,
    /// The disk cache, because the registry hasn't responded since this process started. See
    /// [`ClientBuilder::cache_dir`](crate::ClientBuilder::cache_dir).
    Disk,
    /// Addresses set with
    /// [`ClientBuilder::static_addresses`](crate::ClientBuilder::static_addresses).
    Static,
}

/// Configures a [`Balancer`]. Created by [`Client::service`](crate::Client::service).
#[derive(Clone)]
#[must_use = "call connect_lazy() or connect() to get the balancer"]
pub struct BalancerBuilder {
    client: Arc<ClientInner>,
    pub(crate) service: String,
    pub(crate) http2: Http2Settings,
    verification: Option<PeerVerification>,
    pub(crate) options: CallOptions,
    /// Whether `untrusted_requests` was set explicitly.
    pub(crate) has_trust_setting: bool,
}

// === impl Balancer ===

impl Balancer {
    /// Returns the service name.
    pub fn service_name(&self) -> &str {
        self.channel.service()
    }

    /// Returns the current view's revision, or 0 before the first view arrives.
    pub fn revision(&self) -> u64 {
        self.channel.revision()
    }

    /// Returns where the current view came from, or `None` before the first view arrives.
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

    /// Returns a snapshot showing which instances receive traffic, and why the others don't.
    ///
    /// The result displays as a table.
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
            http2: Http2Settings::default(),
            verification: None,
            options: CallOptions::default(),
            has_trust_setting: false,
        }
    }

    /// Sets whether requests wait for a connected instance, like gRPC's wait-for-ready.
    ///
    /// By default, a request fails immediately with `UNAVAILABLE` if no instance is reachable. It
    /// only waits while connections are being established or every instance is at its concurrency
    /// limit.
    ///
    /// If you enable this, also set a deadline. At most 10,000 requests can wait at a time.
    pub fn wait_for_ready(mut self, wait: bool) -> Self {
        self.options.wait_for_ready = wait;
        self
    }

    /// Marks every request as idempotent, meaning that it's safe to process more than once.
    ///
    /// Idempotent requests are retried according to the [`RetryPolicy`], which you can customize
    /// with [`retry`](Self::retry). To mark individual requests, use
    /// [`Idempotent`](crate::Idempotent).
    pub fn idempotent(mut self, idempotent: bool) -> Self {
        self.options.idempotent = idempotent;
        self
    }

    /// Sets the retry policy for idempotent requests. This doesn't mark any request as idempotent.
    pub fn retry(mut self, policy: RetryPolicy) -> Self {
        self.options.retry = Arc::new(policy);
        self
    }

    /// Enables hedging for idempotent requests. Disabled by default.
    ///
    /// Each time `delay` passes without a response, the request is also sent to another instance,
    /// and the first response wins. The [`RetryPolicy`] limits the number of attempts.
    pub fn hedge_after(mut self, delay: Duration) -> Self {
        self.options.hedge_after = Some(delay);
        self
    }

    /// Sets a timeout for each request, including its response body. There is none by default.
    ///
    /// If a request has its own deadline, the earlier one applies. The remaining time is sent to
    /// the instance in the `grpc-timeout` header.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    /// Sets whether requests may have been forwarded from end users.
    ///
    /// End users mustn't be able to make an instance look unhealthy, so when this is enabled:
    ///
    /// - A request's `grpc-timeout` header is dropped, and CONNECT requests are rejected.
    /// - A 501 response counts as a client error.
    /// - Dropping a request never counts toward ejection, so set a [`timeout`](Self::timeout) to
    ///   eject instances that hang.
    /// - A response that breaks or times out after being read slowly doesn't count as an error.
    /// - If a gRPC request times out or gets no successful response while its request stream is
    ///   stalled, it doesn't count as an error.
    ///
    /// The default is `false` for a [`Balancer`], because tonic's `Request::set_timeout` uses that
    /// header, and `true` for an [HTTP client](crate::http_client).
    pub fn untrusted_requests(mut self, untrusted: bool) -> Self {
        self.options.is_untrusted = untrusted;
        self.has_trust_setting = true;
        self
    }

    /// Enables HTTP/2 keepalive pings at the given interval. Disabled by default.
    ///
    /// Pings are only sent while requests are in flight. If a ping goes unanswered for 20 seconds,
    /// the connection is closed. Enable pings if a proxy closes connections that carry no data.
    /// Dead hosts and hung processes are detected even without pings.
    ///
    /// By default, gRPC servers in C++, Python, Go and Java close the connection with
    /// `too_many_pings` if pinged more often than every 5 minutes.
    pub fn keepalive_time(mut self, interval: Duration) -> Self {
        self.http2.keepalive = Some(interval);
        self
    }

    /// Sets how many bytes of one response an instance may send ahead of the application's reads.
    ///
    /// This is HTTP/2's stream window, which defaults to 2 MiB. The size is clamped to between 1
    /// and 2³¹ − 1.
    pub fn initial_stream_window_size(mut self, bytes: impl Into<Option<u32>>) -> Self {
        self.http2.stream_window = bytes.into();
        self
    }

    /// Like [`initial_stream_window_size`](Self::initial_stream_window_size), but for all responses
    /// on a connection combined. Defaults to 5 MiB.
    pub fn initial_connection_window_size(mut self, bytes: impl Into<Option<u32>>) -> Self {
        self.http2.connection_window = bytes.into();
        self
    }

    /// Sets whether HTTP/2 windows adapt to each connection's bandwidth and latency, overriding
    /// both window sizes. Disabled by default.
    pub fn http2_adaptive_window(mut self, enabled: bool) -> Self {
        self.http2.adaptive_window = enabled;
        self
    }

    /// Requires TLS for every instance, verifying certificates against a custom CA.
    ///
    /// `file` contains one or more PEM-encoded CA certificates and can be replaced at runtime.
    /// Instance certificates must be valid for `server_name`. No client certificate is sent.
    ///
    /// You don't need this for instances with Trimtab certificates, which are verified against the
    /// identity that registered them.
    pub fn tls_ca(mut self, file: impl Into<PathBuf>, server_name: impl Into<String>) -> Self {
        self.verification = Some(PeerVerification::CustomCa {
            file: file.into(),
            server_name: server_name.into(),
        });
        self
    }

    /// Requires every instance to authenticate over TLS as `identity`, such as
    /// `spiffe://trimtab/service/catalog`.
    ///
    /// By default, the client trusts the registry to say which instances use TLS. If an operator
    /// registers a plaintext instance, for example, it receives plaintext requests.
    pub fn identity(mut self, identity: &str) -> Self {
        self.verification = Some(PeerVerification::Identity(identity.into()));
        self
    }

    /// Creates the balancer without waiting for the registry or the service, so that services can
    /// start in any order.
    ///
    /// Requests wait up to 5 seconds for the registry's first response, and fail with `UNAVAILABLE`
    /// while the service has no instances. With [`wait_for_ready`](Self::wait_for_ready), they wait
    /// until their deadline in both cases.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if the service name or a TLS setting is invalid, or if this
    /// client is already watching 1,024 services.
    pub fn connect_lazy(self) -> Result<Balancer, Error> {
        Ok(Balancer {
            channel: self.http2_channel()?,
            options: self.options,
        })
    }

    /// Creates the balancer and waits for the service's route.
    ///
    /// Use this if your application should fail on startup when the service doesn't exist.
    ///
    /// # Errors
    ///
    /// - Any error from [`connect_lazy`](Self::connect_lazy).
    /// - [`Error::NotFound`] if the service isn't registered.
    /// - [`Error::DeadlineExceeded`] if neither the registry nor the cache provides a view within
    ///   20 seconds.
    /// - [`Error::Unauthenticated`] if a certificate is rejected or only one side uses TLS.
    pub async fn connect(self) -> Result<Balancer, Error> {
        let channel = self.http2_channel()?;
        wait_for_route(&self.client, &channel).await?;
        Ok(Balancer {
            channel,
            options: self.options,
        })
    }

    pub(crate) fn http2_channel(&self) -> Result<Arc<ServiceChannel>, Error> {
        self.channel(Protocol::Http2(self.http2))
    }

    pub(crate) fn channel(&self, protocol: Protocol) -> Result<Arc<ServiceChannel>, Error> {
        self.client
            .channel(&self.service, protocol, self.verification.as_ref())
    }
}

impl fmt::Debug for BalancerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BalancerBuilder")
            .field("service", &self.service)
            .finish_non_exhaustive()
    }
}
