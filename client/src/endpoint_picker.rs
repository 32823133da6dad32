//! Picks an endpoint for each call of a protocol that this crate does not support.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trimtab_client_core::balance::endpoint::Connection as _;
use trimtab_client_core::explain::Explanation;
use trimtab_client_core::sticky::{Affinity, Bucket, StickyKey};

use crate::call::CallOptions;
use crate::endpoint::{InFlight, Outcome};
use crate::error::Error;
use crate::service::ServiceChannel;

/// Picks an endpoint for each call, as a [`Balancer`](crate::Balancer) does. Cheap to clone. It
/// does not see the request, so the rules of the route do not apply.
///
/// Make the call yourself, then report how it ended:
///
/// ```no_run
/// # async fn query(address: &str) -> std::io::Result<()> { Ok(()) }
/// # async fn caller(client: trimtab_client::Client) -> Result<(), trimtab_client::Error> {
/// let databases = client.service("database").connect_picker().await?;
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

/// An endpoint that was picked for one call, or for one connection of a pool.
///
/// The call is in flight while this value exists, and a teardown of the group waits for it. So keep
/// it until the last byte of the call, or until the connection is closed. Then report the result
/// with [`success`](Self::success), [`client_error`](Self::client_error),
/// [`failure`](Self::failure) or [`unreachable`](Self::unreachable). If it is dropped instead, the
/// call is given up. A call that is given up or has no result after an unusually long time is
/// reported as failed.
///
/// A pool stores it with the connection, calls [`established`](Self::established), and closes the
/// connection when the endpoint is [`withdrawn`](Self::withdrawn).
#[must_use = "the call counts as in flight until this is dropped"]
pub struct PickedEndpoint {
    in_flight: InFlight,
    /// Also keeps the load reports running until the call has ended.
    channel: Arc<ServiceChannel>,
}

// === impl EndpointPicker ===

impl EndpointPicker {
    pub(crate) fn new(channel: Arc<ServiceChannel>, options: &CallOptions) -> Self {
        Self {
            channel,
            wait_for_ready: options.wait_for_ready,
            timeout: options.timeout,
        }
    }

    /// Picks the endpoint of the next call.
    /// [`wait_for_ready`](crate::BalancerBuilder::wait_for_ready) and
    /// [`timeout`](crate::BalancerBuilder::timeout) set whether and how long it waits for an
    /// endpoint.
    ///
    /// # Errors
    /// [`Error::NoInstance`]: no endpoint was connected within that time, or 10,000 calls wait
    /// already. [`Error::Unauthenticated`]: there is no view yet, because TLS prevents a connection
    /// to the registry.
    pub async fn pick(&self) -> Result<PickedEndpoint, Error> {
        self.pick_with(&Affinity::default()).await
    }

    /// Like [`pick`](Self::pick), for a call with a session key. See [`crate::sticky`]. Send
    /// [`PickedEndpoint::bucket`] with the call, so that the instance can use it for its own calls.
    ///
    /// # Errors
    /// The errors are those of [`pick`](Self::pick).
    pub async fn pick_for_key(&self, key: &StickyKey) -> Result<PickedEndpoint, Error> {
        let affinity = Affinity {
            bucket: None,
            key: Some(key.clone()),
        };
        self.pick_with(&affinity).await
    }

    /// Like [`pick_for_key`](Self::pick_for_key), with the bucket of the request that this process
    /// handles.
    ///
    /// # Errors
    /// The errors are those of [`pick`](Self::pick).
    pub async fn pick_for_bucket(&self, bucket: Bucket) -> Result<PickedEndpoint, Error> {
        let affinity = Affinity {
            bucket: Some(bucket),
            key: None,
        };
        self.pick_with(&affinity).await
    }

    async fn pick_with(&self, affinity: &Affinity) -> Result<PickedEndpoint, Error> {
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

    /// Reports for each instance whether it takes calls now, and why not. Print the result as a
    /// table.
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

// === impl PickedEndpoint ===

impl PickedEndpoint {
    /// The address, `host:port`.
    pub fn address(&self) -> &str {
        self.in_flight.endpoint().connection.address()
    }

    /// The identity that the certificate of the instance must prove. `None`: the instance serves
    /// plain text. Calls over TLS must check it.
    pub fn tls_identity(&self) -> Option<&str> {
        self.in_flight.endpoint().tls_identity.as_deref()
    }

    /// The id of the instance, unique within the service.
    pub fn instance_id(&self) -> &str {
        &self.in_flight.endpoint().id
    }

    /// The group of the instance: the release that it runs.
    pub fn group(&self) -> &str {
        &self.in_flight.endpoint().group
    }

    /// The revision of the route that was used.
    pub fn revision(&self) -> u64 {
        self.in_flight.context().revision
    }

    /// The bucket that selected the group, for calls with a key or a bucket. Send it with the call
    /// in the header [`BUCKET_HEADER`](crate::sticky::BUCKET_HEADER).
    pub fn bucket(&self) -> Option<Bucket> {
        self.in_flight.context().bucket
    }

    /// The zone of the instance; may be empty.
    pub fn zone(&self) -> &str {
        &self.in_flight.endpoint().zone
    }

    /// The metadata that the instance registered with.
    pub fn metadata(&self) -> &BTreeMap<String, String> {
        &self.in_flight.endpoint().metadata
    }

    /// Whether the endpoint gets no new calls: its group lost its weight, or it is draining,
    /// removed, ejected or unreachable. Finish the current call, then close the connection. This is
    /// true before the registry counts this process as a caller that uses the new route.
    pub fn is_withdrawn(&self) -> bool {
        !self.channel.accepts_requests(self.in_flight.endpoint())
    }

    /// Waits until [`is_withdrawn`](Self::is_withdrawn) is true. Cancel safe.
    pub async fn withdrawn(&self) {
        let endpoint = self.in_flight.endpoint();
        self.channel.wait_until_withdrawn(endpoint).await;
    }

    /// Reports that the connection is open, or that the response has begun. The call stays in
    /// flight. The time after this does not count as latency for balancing. If the value is dropped
    /// later, the call counts as a success.
    pub fn established(&mut self) {
        self.in_flight.response_started(None);
        self.in_flight.set_outcome(Outcome::Success);
    }

    /// Reports that the endpoint answered, and ends the call.
    pub fn success(self) {
        self.in_flight.end(Outcome::Success);
    }

    /// Reports that the response blames the request, like HTTP's 404, and ends the call. A rollout
    /// compares how often the releases do that.
    pub fn client_error(self) {
        self.in_flight.end(Outcome::ClientError);
    }

    /// Reports that the endpoint failed the call. Outlier detection counts it.
    pub fn failure(self) {
        self.in_flight.end(Outcome::Failure);
    }

    /// Reports that no connection to the endpoint could be made. It is not picked again until a TCP
    /// connection succeeds.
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
