//! Renews all of a client's leases over a single keepalive stream.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tracing::Instrument as _;
use trimtab_client_core::backoff::Backoff;
use trimtab_client_core::watch::cluster_mismatch::{INSTANCE_SEARCH_TIMEOUT, MismatchTracker};
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::registration_client::RegistrationClient;

use crate::registration::leases::{InstanceKey, Lease, Leases, NO_CLUSTER, NO_LEASE};
use crate::registry::failed_attempt::describe;
use crate::registry::replica_channel::ReplicaChannel;
use crate::registry::replicas::Replicas;

/// Initial reconnect delay. When the stream breaks, instances have half a second to renew through
/// another replica before they become suspect, so the delay must be short.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Bounds on the longest reconnect delay, which is otherwise a third of the shortest TTL. If the
/// client waited longer, a new leader or a restored registry could expire the leases of live
/// instances.
const BACKOFF_CAP_MIN: Duration = Duration::from_secs(1);
const BACKOFF_CAP_MAX: Duration = Duration::from_secs(5);

/// Timeout for a replica to accept the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Bounds on the response timeout, which detects replicas that are stalled without a leader.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// Maximum queued messages. A full buffer means that the replica has stopped reading.
const SEND_BUFFER_SIZE: usize = 8;

/// The backoff resets once a stream has lasted this long.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// Why a stream ended.
enum StreamEnd {
    /// There are no leases to renew.
    Idle,
    /// The replica isn't in the cluster that granted the leases.
    ClusterMismatch,
    /// The stream failed, or the replica is shutting down.
    Broken(String),
}

/// The state of a keepalive stream to one replica.
struct KeepaliveStream<'a> {
    replicas: &'a Replicas,
    leases: &'a Leases,
    /// Whether to accept a different cluster because the known one is gone.
    accepts_other_cluster: bool,
    /// Whether a request was sent on this stream.
    has_sent: bool,
    /// When the oldest unanswered request was sent.
    pending_since: Option<Instant>,
    /// How long a request may stay unanswered before the stream counts as broken.
    response_timeout: Duration,
    /// Whether the replica has sent any response on this stream.
    has_response: bool,
}

/// Sends keepalives until `stop` is canceled, keeping a stream open only while there are leases.
pub(crate) async fn run(replicas: Replicas, leases: Arc<Leases>, stop: CancellationToken) {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_CAP_MIN);
    let mut mismatches = MismatchTracker::new(replicas.len(), INSTANCE_SEARCH_TIMEOUT);
    // The number of consecutive streams without a response.
    let mut failed_attempts = 0;

    let work = async {
        loop {
            while leases.lock().is_empty() {
                leases.changed.notified().await;
            }

            let accepts_other_cluster = mismatches.can_switch(Instant::now().into_std());
            if accepts_other_cluster && let Some(position) = mismatches.first_mismatched_endpoint()
            {
                replicas.set_current(position);
            }
            let (connection, channel) = replicas.channel();
            let position = connection.position;
            let replica = replicas.endpoint_at(position);

            let span = tracing::debug_span!("keepalive", %replica);
            span.in_scope(|| tracing::debug!("opening keepalive stream"));
            let opened_at = Instant::now();
            let mut stream = KeepaliveStream::new(&replicas, &leases, accepts_other_cluster);
            let Err(end) = stream.run(channel).instrument(span.clone()).await;
            let has_response = stream.has_response;

            let reason = match end {
                StreamEnd::Idle => continue,
                StreamEnd::ClusterMismatch => {
                    mismatches.record_mismatch(position, Instant::now().into_std());
                    backoff.reset();
                    "the replica belongs to another cluster".to_owned()
                }
                StreamEnd::Broken(reason) if has_response => {
                    mismatches.record_match();
                    reason
                }
                StreamEnd::Broken(reason) => {
                    mismatches.record_unreachable(position);
                    reason
                }
            };

            if has_response && opened_at.elapsed() >= STABLE_AFTER {
                backoff.reset();
            }
            tracing::debug!(
                parent: &span,
                replica,
                reason,
                "keepalive stream ended; trying another replica"
            );
            replicas.fail_over(connection);

            failed_attempts = if has_response { 0 } else { failed_attempts + 1 };
            if failed_attempts >= replicas.assumed_replica_count() {
                set_keepalive_error(&leases, Some(format!("{replica}: {reason}")));
            }

            // Try the endpoints in quick succession to find a live replica. Only back off once
            // every endpoint has failed, or when a stream that had been responding is lost.
            let wait = if failed_attempts.is_multiple_of(replicas.len()) {
                backoff.set_max(backoff_cap(&leases));
                backoff.next(&mut rand::rng())
            } else {
                BACKOFF_MIN.mul_f64(rand::random_range(0.5..=1.0))
            };
            sleep(wait).await;
        }
    };

    tokio::select! {
        () = stop.cancelled() => {}
        () = work => {}
    }
}

fn backoff_cap(leases: &Leases) -> Duration {
    let leases = leases.lock();
    let intervals = leases.values().map(|lease| lease.grant().interval);
    let shortest_interval = intervals.min().unwrap_or(BACKOFF_CAP_MAX);
    shortest_interval.clamp(BACKOFF_CAP_MIN, BACKOFF_CAP_MAX)
}

/// Sets or clears the keepalive error and logs transitions. Only an outage's first error is kept.
fn set_keepalive_error(leases: &Leases, reason: Option<String>) {
    leases.keepalive_error.send_if_modified(|current_error| {
        let has_changed = current_error.is_some() != reason.is_some();
        if has_changed {
            match &reason {
                Some(reason) => {
                    tracing::warn!(%reason, "the registry is not responding to keepalives; retrying");
                }
                None => tracing::info!("the registry is responding to keepalives again"),
            }
            *current_error = reason;
        }
        has_changed
    });
}

// === impl KeepaliveStream ===

impl<'a> KeepaliveStream<'a> {
    fn new(replicas: &'a Replicas, leases: &'a Leases, accepts_other_cluster: bool) -> Self {
        Self {
            replicas,
            leases,
            accepts_other_cluster,
            has_sent: false,
            pending_since: None,
            response_timeout: RESPONSE_TIMEOUT_MAX,
            has_response: false,
        }
    }

    /// Opens the stream and runs it until it ends, returning the reason as an error.
    async fn run(&mut self, channel: ReplicaChannel) -> Result<Infallible, StreamEnd> {
        // Keepalives on the previous stream may have been lost, so renew every lease immediately.
        for lease in self.leases.lock().values() {
            lease.grant().next_keepalive = None;
        }

        let (sender, receiver) = mpsc::channel(SEND_BUFFER_SIZE);
        // Queue the first keepalives so that they go out with the opening request.
        self.send_due(&sender)?;

        let mut client = RegistrationClient::new(channel);
        let opening = client.keepalive(ReceiverStream::new(receiver));
        let responses = self
            .replicas
            .await_response(OPEN_TIMEOUT, Duration::MAX, opening)
            .await
            .map_err(|status| StreamEnd::Broken(describe(&status)))?;

        // Restart the response timer so that it excludes the handshake.
        if self.pending_since.is_some() {
            self.pending_since = Some(Instant::now());
        }
        self.exchange(responses.into_inner(), sender).await
    }

    async fn exchange(
        &mut self,
        mut responses: Streaming<wire::KeepaliveResponse>,
        sender: mpsc::Sender<wire::KeepaliveRequest>,
    ) -> Result<Infallible, StreamEnd> {
        loop {
            let next_due_at = self.send_due(&sender)?;
            let response_deadline = self
                .pending_since
                .map(|since| since + self.response_timeout);
            tokio::select! {
                response = responses.message() => match response {
                    Ok(Some(response)) => self.on_response(response)?,
                    Ok(None) => return Err(StreamEnd::Broken("the replica closed the stream".into())),
                    Err(status) => return Err(StreamEnd::Broken(describe(&status))),
                },
                () = self.leases.changed.notified() => {}
                () = sleep_until(next_due_at) => {}
                () = sleep_until(response_deadline.unwrap_or(next_due_at)),
                    if response_deadline.is_some() =>
                {
                    return Err(no_response(self.response_timeout));
                }
            }
        }
    }

    /// Sends any keepalives that are due, and returns the time of the next keepalive.
    fn send_due(
        &mut self,
        sender: &mpsc::Sender<wire::KeepaliveRequest>,
    ) -> Result<Instant, StreamEnd> {
        let now = Instant::now();
        let mut next_due_at = now + RESPONSE_TIMEOUT_MAX;
        let mut shortest_interval = RESPONSE_TIMEOUT_MAX;
        let mut due_leases = Vec::new();

        let leases = self.leases.lock();
        if leases.is_empty() {
            return Err(StreamEnd::Idle);
        }
        for lease in leases.values() {
            let Some(reference) = lease.reference() else {
                continue;
            };
            let mut grant = lease.grant();
            let mut due_at = grant.next_keepalive.unwrap_or(now);
            if due_at <= now {
                // Add jitter so that processes that started together don't renew in lockstep.
                due_at = now + grant.interval.mul_f64(rand::random_range(0.8..=1.0));
                grant.next_keepalive = Some(due_at);
                due_leases.push(reference);
            }
            next_due_at = next_due_at.min(due_at);
            shortest_interval = shortest_interval.min(grant.interval);
        }
        drop(leases);
        self.response_timeout = shortest_interval.clamp(RESPONSE_TIMEOUT_MIN, RESPONSE_TIMEOUT_MAX);

        // Send an initial request even if every lease is lost, because the response reveals whether
        // this replica belongs to the known cluster.
        let probes_cluster_id =
            due_leases.is_empty() && !self.has_sent && self.leases.cluster() != NO_CLUSTER;
        if !due_leases.is_empty() || probes_cluster_id {
            self.has_sent = true;
            self.pending_since.get_or_insert(now);
            let request = wire::KeepaliveRequest {
                leases: due_leases,
                served_certificate_expires_at: self
                    .leases
                    .served_certificate_expires_at
                    .load(Ordering::Relaxed),
            };
            if sender.try_send(request).is_err() {
                let reason = "the replica is not reading keepalives";
                return Err(StreamEnd::Broken(reason.to_owned()));
            }
        }

        Ok(next_due_at)
    }

    fn on_response(&mut self, mut response: wire::KeepaliveResponse) -> Result<(), StreamEnd> {
        self.has_response = true;
        // Only a reply to a keepalive resets the response timer. A leaderless replica can still
        // send unsolicited messages, even though it isn't renewing any leases.
        if !response.unsolicited {
            self.pending_since = None;
        }

        let cluster = response.cluster_id;
        let known_cluster = self.leases.cluster();
        if cluster != NO_CLUSTER && cluster != known_cluster {
            if known_cluster != NO_CLUSTER && !self.accepts_other_cluster {
                return Err(StreamEnd::ClusterMismatch);
            }
            // The instances must re-register, because the new cluster doesn't have our leases. The
            // exception is a cluster restored from the previous cluster's backup.
            if known_cluster != NO_CLUSTER && known_cluster != response.restored_from {
                self.leases.switch_cluster(cluster);
                return Ok(());
            }
            self.leases.set_cluster(cluster);
        }

        if let Some(revoked) = &response.revoked {
            self.replicas.set_revoked(revoked);
        }
        let allow_plaintext = &self.leases.allow_plaintext;
        allow_plaintext.store(response.allow_plaintext, Ordering::Relaxed);
        for route in std::mem::take(&mut response.routes) {
            self.leases.store_route(route, response.restored_from);
        }
        set_keepalive_error(self.leases, None);
        self.update_leases(&response);

        if response.going_away {
            return Err(StreamEnd::Broken("the replica is shutting down".to_owned()));
        }
        Ok(())
    }

    /// Applies the parts of a response that concern individual leases.
    fn update_leases(&self, response: &wire::KeepaliveResponse) {
        for reference in &response.lost {
            self.with_lease(reference, |lease| lease.mark_lost(reference.lease));
        }
        for reference in &response.retire {
            self.with_lease(reference, |lease| {
                lease.shutdown_requested.send_replace(true);
            });
        }
        if let Some(drained) = &response.drained {
            self.leases.set_drained(&drained.leases);
        }
        for reference in &response.keepalive_now {
            self.with_lease(reference, |lease| lease.grant().next_keepalive = None);
        }
    }

    /// Calls `apply` with the referenced lease, unless it has since been replaced or removed.
    fn with_lease(&self, reference: &wire::LeaseRef, apply: impl FnOnce(&Lease)) {
        let key = InstanceKey {
            service: reference.service.clone(),
            instance_id: reference.instance_id.clone(),
        };
        let lease = self.leases.lock().get(&key).cloned();
        let Some(lease) = lease else {
            return;
        };

        let is_current = reference.lease != NO_LEASE && lease.grant().number == reference.lease;
        if is_current {
            apply(&lease);
        }
    }
}

fn no_response(timeout: Duration) -> StreamEnd {
    StreamEnd::Broken(format!("no response within {timeout:.1?}"))
}
