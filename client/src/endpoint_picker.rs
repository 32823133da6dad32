//! Endpoint selection for protocols other than gRPC and HTTP.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trimtab_client_core::balance::endpoint::Connection as _;
use trimtab_client_core::explain::Explanation;
use trimtab_client_core::sticky::{Affinity, Bucket, StickyKey};

use crate::client_inner::ClientInner;
use crate::endpoint::context::Protocol;
use crate::endpoint::{InFlight, Outcome};
use crate::error::Error;
use crate::first_view::wait_for_route;
use crate::request_error::RequestError;
use crate::service::ServiceChannel;

/// Selects endpoints for requests that your application sends itself. Cheap to clone.
///
/// Selection works as in a [`Balancer`](crate::Balancer), except that routing rules don't apply,
/// since the picker never sees the request. An endpoint counts as connected once a TCP probe
/// succeeds.
///
/// Pick an endpoint, send your request, and then report the outcome:
///
/// ```no_run
/// # async fn query(address: &str) -> std::io::Result<()> { Ok(()) }
/// # async fn caller(client: trimtab_client::Client) -> Result<(), tower::BoxError> {
/// let databases = client.picker("database").connect().await?;
/// let endpoint = databases.pick().await?;
/// match query(endpoint.address()).await {
///     Ok(()) => endpoint.success(),
///     Err(_) => endpoint.unreachable(),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct EndpointPicker {
    channel: Arc<ServiceChannel>,
    wait_for_ready: bool,
    timeout: Option<Duration>,
}

/// Configures an [`EndpointPicker`]. Created by [`Client::picker`](crate::Client::picker).
#[derive(Debug, Clone)]
#[must_use = "call connect_lazy() or connect() to get the picker"]
pub struct PickerBuilder {
    client: Arc<ClientInner>,
    service: String,
    wait_for_ready: bool,
    timeout: Option<Duration>,
}

/// An endpoint selected for one request or one pooled connection.
///
/// The request counts as in flight while this value exists, and a teardown waits for it. Keep it
/// until the response is complete or the connection closes, then report the outcome with
/// [`success`](Self::success), [`client_error`](Self::client_error), [`failure`](Self::failure) or
/// [`unreachable`](Self::unreachable).
///
/// Dropping it without an outcome counts as a cancellation. A request that waits unusually long
/// without a response is reported as a failure, whether or not it's dropped.
///
/// In a connection pool, store this alongside the connection, call
/// [`established`](Self::established), and close the connection once the endpoint is
/// [`withdrawn`](Self::withdrawn).
#[must_use = "the request counts as in flight until this is dropped"]
pub struct PickedEndpoint {
    in_flight: InFlight,
    /// Also keeps load reporting alive until the request completes.
    channel: Arc<ServiceChannel>,
}

// === impl EndpointPicker ===

impl EndpointPicker {
    /// Picks an endpoint for the next request.
    ///
    /// [`PickerBuilder::wait_for_ready`] and [`PickerBuilder::timeout`] control whether and how
    /// long this waits for one.
    ///
    /// # Errors
    ///
    /// - [`NoInstance`](crate::RequestErrorKind::NoInstance) if no endpoint became available in
    ///   time, or 10,000 requests are already waiting.
    /// - [`Unauthenticated`](crate::RequestErrorKind::Unauthenticated) if there is no view yet
    ///   because TLS authentication with the registry failed.
    pub async fn pick(&self) -> Result<PickedEndpoint, RequestError> {
        self.pick_with(&Affinity::default()).await
    }

    /// Like [`pick`](Self::pick), but uses `key` for [sticky routing](crate::sticky).
    ///
    /// Send [`PickedEndpoint::bucket`] with your request, so that the instance can propagate it.
    ///
    /// # Errors
    ///
    /// See [`pick`](Self::pick).
    pub async fn pick_for_key(&self, key: &StickyKey) -> Result<PickedEndpoint, RequestError> {
        let affinity = Affinity {
            bucket: None,
            key: Some(key.clone()),
        };
        self.pick_with(&affinity).await
    }

    /// Like [`pick_for_key`](Self::pick_for_key), but takes a bucket from an incoming request.
    ///
    /// # Errors
    ///
    /// See [`pick`](Self::pick).
    pub async fn pick_for_bucket(&self, bucket: Bucket) -> Result<PickedEndpoint, RequestError> {
        let affinity = Affinity {
            bucket: Some(bucket),
            key: None,
        };
        self.pick_with(&affinity).await
    }

    async fn pick_with(&self, affinity: &Affinity) -> Result<PickedEndpoint, RequestError> {
        self.channel.count_if_unreachable(None, affinity);

        let deadline = self
            .timeout
            .and_then(|timeout| Instant::now().checked_add(timeout));
        let in_flight = self
            .channel
            .pick(None, &[], None, affinity, self.wait_for_ready, deadline);
        Ok(PickedEndpoint {
            in_flight: in_flight.await?,
            channel: Arc::clone(&self.channel),
        })
    }

    /// Returns a snapshot showing which instances receive traffic, and why the others don't.
    ///
    /// The result displays as a table.
    pub fn explain(&self) -> Explanation {
        self.channel.explain()
    }
}

impl fmt::Debug for EndpointPicker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EndpointPicker")
            .field("service", self.channel.service())
            .finish_non_exhaustive()
    }
}

// === impl PickerBuilder ===

impl PickerBuilder {
    pub(crate) fn new(client: Arc<ClientInner>, service: String) -> Self {
        Self {
            client,
            service,
            wait_for_ready: false,
            timeout: None,
        }
    }

    /// Sets whether a pick waits for a connected instance. By default, it fails immediately if no
    /// instance is reachable.
    ///
    /// If you enable this, also set a [`timeout`](Self::timeout).
    pub fn wait_for_ready(mut self, wait: bool) -> Self {
        self.wait_for_ready = wait;
        self
    }

    /// Limits how long a pick waits for an endpoint. There is no limit by default.
    ///
    /// The timeout doesn't apply to the request that you then send.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Creates the picker without waiting for the registry or the service.
    ///
    /// # Errors
    ///
    /// See [`BalancerBuilder::connect_lazy`](crate::BalancerBuilder::connect_lazy).
    pub fn connect_lazy(self) -> Result<EndpointPicker, Error> {
        Ok(EndpointPicker {
            channel: self.client.channel(&self.service, Protocol::Tcp, None)?,
            wait_for_ready: self.wait_for_ready,
            timeout: self.timeout,
        })
    }

    /// Creates the picker and waits for the service's route.
    ///
    /// # Errors
    ///
    /// See [`BalancerBuilder::connect`](crate::BalancerBuilder::connect).
    pub async fn connect(self) -> Result<EndpointPicker, Error> {
        let client = Arc::clone(&self.client);
        let picker = self.connect_lazy()?;
        wait_for_route(&client, &picker.channel).await?;
        Ok(picker)
    }
}

// === impl PickedEndpoint ===

impl PickedEndpoint {
    /// Returns the instance's address as `host:port`.
    pub fn address(&self) -> &str {
        self.in_flight.endpoint().connection.address()
    }

    /// Returns the instance's TLS identity, or `None` if it serves plaintext.
    ///
    /// When connecting over TLS, you must verify that the certificate matches this identity.
    pub fn tls_identity(&self) -> Option<&str> {
        self.in_flight.endpoint().tls_identity.as_deref()
    }

    /// Returns the instance ID, which is unique within the service.
    pub fn instance_id(&self) -> &str {
        &self.in_flight.endpoint().id
    }

    /// Returns the group (release) that the instance belongs to.
    pub fn group(&self) -> &str {
        &self.in_flight.endpoint().group
    }

    /// Returns the revision of the view used for this pick.
    pub fn revision(&self) -> u64 {
        self.in_flight.context().revision
    }

    /// Returns the bucket that selected the group, if the pick was sticky.
    ///
    /// Send it with your request in the [`BUCKET_HEADER`](crate::sticky::BUCKET_HEADER) header.
    pub fn bucket(&self) -> Option<Bucket> {
        self.in_flight.context().bucket
    }

    /// Returns the instance's zone, or an empty string if unknown.
    pub fn zone(&self) -> &str {
        &self.in_flight.endpoint().zone
    }

    /// Returns the metadata that the instance registered with.
    pub fn metadata(&self) -> &BTreeMap<String, String> {
        &self.in_flight.endpoint().metadata
    }

    /// Returns `true` if the endpoint should no longer receive new requests.
    ///
    /// An endpoint is withdrawn when it's draining, removed, ejected or unreachable, or when its
    /// group's weight drops to zero. Finish the current request, then close the connection. This
    /// method reflects a route change before the client acks the new route.
    pub fn is_withdrawn(&self) -> bool {
        !self.channel.accepts_requests(self.in_flight.endpoint())
    }

    /// Waits until [`is_withdrawn`](Self::is_withdrawn) returns `true`.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn withdrawn(&self) {
        let endpoint = self.in_flight.endpoint();
        self.channel.wait_until_withdrawn(endpoint).await;
    }

    /// Reports that the connection is open or the response has started.
    ///
    /// This stops the latency measurement but leaves the request in flight. Dropping the endpoint
    /// afterward counts as a success.
    pub fn established(&mut self) {
        self.in_flight.record_response_start(None);
        self.in_flight.set_outcome(Outcome::Success);
    }

    /// Completes the request as a success.
    pub fn success(self) {
        self.in_flight.end(Outcome::Success);
    }

    /// Completes the request as a client error, like an HTTP 404.
    ///
    /// Canary analysis compares client error rates between releases.
    pub fn client_error(self) {
        self.in_flight.end(Outcome::ClientError);
    }

    /// Completes the request as a failure, which counts toward outlier detection.
    pub fn failure(self) {
        self.in_flight.end(Outcome::Failure);
    }

    /// Completes the request as a failure to connect.
    ///
    /// The endpoint isn't picked again until a TCP probe succeeds.
    pub fn unreachable(self) {
        self.in_flight.endpoint().connection.report_unreachable();
        self.in_flight.end(Outcome::Failure);
    }
}

impl fmt::Debug for PickedEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PickedEndpoint")
            .field("address", &self.address())
            .field("group", &self.group())
            .finish_non_exhaustive()
    }
}
