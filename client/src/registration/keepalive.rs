//! Sends the keepalives of all leases of a process on one stream.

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

use crate::registration::leases::{Key, Lease, Leases};
use crate::registry::failed_attempt::describe;
use crate::registry::replica_channel::ReplicaChannel;
use crate::registry::replicas::Replicas;

/// The first wait after a stream broke. It is short, because instances turn SUSPECT if they do not
/// renew through another replica within half a second.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Bounds of the longest wait between two rounds over all endpoints. Within them, it is a third of
/// the shortest TTL. After a longer wait, a new leader or a restored registry would remove live
/// instances.
const BACKOFF_CAP_MIN: Duration = Duration::from_secs(1);
const BACKOFF_CAP_MAX: Duration = Duration::from_secs(5);

/// The time for a replica to accept a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Bounds of the time for a response. A replica without a leader responds late.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// The maximum number of unsent messages. If there are more, the replica does not read them.
const SEND_BUFFER_SIZE: usize = 8;

/// After a stream that lasted this long, the backoff starts again.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// The reason why a stream ended.
enum StreamEnd {
    /// There is no lease.
    Idle,
    /// The replica belongs to another registry than the leases.
    ClusterMismatch,
    /// The replica is stopping, or there was an error.
    Broken(String),
}

/// One stream to one replica.
struct KeepaliveStream<'a> {
    replicas: &'a Replicas,
    leases: &'a Leases,
    /// Whether to use another registry, because the known registry is gone.
    accepts_other_cluster: bool,
    /// Whether a request was sent on this stream.
    has_sent: bool,
    /// When the first request since the last answer was sent.
    pending_since: Option<Instant>,
    /// How long a request may stay unanswered before the stream counts as broken.
    response_timeout: Duration,
    /// Whether the replica has sent any response on this stream.
    has_response: bool,
}

/// Sends keepalives until `stop`. Opens no stream while there is no lease.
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
            if accepts_other_cluster && let Some(position) = mismatches.position() {
                replicas.set_current(position);
            }
            let (connection, channel) = replicas.channel();
            let position = connection.position;
            let replica = replicas.endpoint_at(position);

            let span = tracing::debug_span!("keepalive", %replica);
            span.in_scope(|| tracing::debug!("opening keepalive stream"));
            let opened = Instant::now();
            let stream = KeepaliveStream::run(&replicas, &leases, accepts_other_cluster, channel);
            let (ended, has_response) = stream.instrument(span.clone()).await;

            let reason = match ended {
                StreamEnd::Idle => continue,
                StreamEnd::ClusterMismatch => {
                    mismatches.record_mismatch(position, Instant::now().into_std());
                    backoff.reset();
                    "it belongs to another cluster".to_owned()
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

            if has_response && opened.elapsed() >= STABLE_AFTER {
                backoff.reset();
            }
            tracing::debug!(
                parent: &span,
                replica,
                reason,
                "keepalive stream ended, trying another replica"
            );
            replicas.fail_over(connection);

            failed_attempts = if has_response { 0 } else { failed_attempts + 1 };
            if failed_attempts >= replicas.attempts_per_round() {
                set_unavailable(&leases, Some(format!("{replica}: {reason}")));
            }

            // Within a round over the endpoints the wait is short, to find a live replica fast. The
            // backoff applies between rounds, and after a stream that was answered.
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
    let shortest = intervals.min().unwrap_or(BACKOFF_CAP_MAX);
    shortest.clamp(BACKOFF_CAP_MIN, BACKOFF_CAP_MAX)
}

/// Sets whether the registry is unavailable, and logs each change.
fn set_unavailable(leases: &Leases, reason: Option<String>) {
    leases.unavailable.send_if_modified(|unavailable| {
        let has_changed = unavailable.is_some() != reason.is_some();
        if has_changed {
            match &reason {
                Some(reason) => {
                    tracing::warn!(%reason, "the registry does not answer keepalives, trying again");
                }
                None => tracing::info!("the registry answers keepalives again"),
            }
            *unavailable = reason;
        }
        has_changed
    });
}

// === impl KeepaliveStream ===

impl<'a> KeepaliveStream<'a> {
    /// Returns the reason why the stream ended, and whether the replica ever responded.
    async fn run(
        replicas: &'a Replicas,
        leases: &'a Leases,
        accepts_other_cluster: bool,
        channel: ReplicaChannel,
    ) -> (StreamEnd, bool) {
        let mut stream = Self {
            replicas,
            leases,
            accepts_other_cluster,
            has_sent: false,
            pending_since: None,
            response_timeout: RESPONSE_TIMEOUT_MAX,
            has_response: false,
        };

        // The last keepalives on the former stream may be lost, so all leases are renewed at once.
        for lease in leases.lock().values() {
            lease.grant().next_keepalive = None;
        }

        let Err(ended) = stream.open(channel).await;
        (ended, stream.has_response)
    }

    /// Opens the stream and runs it. The error is the reason why it has ended.
    async fn open(&mut self, channel: ReplicaChannel) -> Result<Infallible, StreamEnd> {
        let (sender, receiver) = mpsc::channel(SEND_BUFFER_SIZE);
        // Sends the first keepalives with the request that opens the stream.
        self.send_due(&sender)?;

        let mut client = RegistrationClient::new(channel);
        let opening = client.keepalive(ReceiverStream::new(receiver));
        let responses = self
            .replicas
            .attempt(OPEN_TIMEOUT, Duration::MAX, opening)
            .await
            .map_err(|status| StreamEnd::Broken(describe(&status)))?;

        // The time for a response starts again, because it must not include the handshake.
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
            let next = self.send_due(&sender)?;
            let overdue = self
                .pending_since
                .map(|since| since + self.response_timeout);
            tokio::select! {
                response = responses.message() => match response {
                    Ok(Some(response)) => self.on_response(response)?,
                    Ok(None) => return Err(StreamEnd::Broken("the replica ended the stream".into())),
                    Err(status) => return Err(StreamEnd::Broken(describe(&status))),
                },
                () = self.leases.changed.notified() => {}
                () = sleep_until(next) => {}
                () = sleep_until(overdue.unwrap_or(next)), if overdue.is_some() => {
                    return Err(no_response(self.response_timeout));
                }
            }
        }
    }

    /// Sends the keepalives that are due. Returns the time of the next keepalive.
    fn send_due(
        &mut self,
        sender: &mpsc::Sender<wire::KeepaliveRequest>,
    ) -> Result<Instant, StreamEnd> {
        let now = Instant::now();
        let mut next = now + RESPONSE_TIMEOUT_MAX;
        let mut shortest = RESPONSE_TIMEOUT_MAX;
        let mut due = Vec::new();

        let leases = self.leases.lock();
        if leases.is_empty() {
            return Err(StreamEnd::Idle);
        }
        for lease in leases.values() {
            let Some(reference) = lease.reference() else {
                continue;
            };
            let mut grant = lease.grant();
            let mut at = grant.next_keepalive.unwrap_or(now);
            if at <= now {
                // The jitter keeps processes that started together from sending together.
                at = now + grant.interval.mul_f64(rand::random_range(0.8..=1.0));
                grant.next_keepalive = Some(at);
                due.push(reference);
            }
            next = next.min(at);
            shortest = shortest.min(grant.interval);
        }
        drop(leases);
        self.response_timeout = shortest.clamp(RESPONSE_TIMEOUT_MIN, RESPONSE_TIMEOUT_MAX);

        // If all leases are lost, nothing is due. The first request is sent nevertheless, because
        // its response shows whether the replica belongs to the known cluster.
        let probes_cluster_id = due.is_empty() && !self.has_sent && self.leases.cluster() != 0;
        if !due.is_empty() || probes_cluster_id {
            self.has_sent = true;
            self.pending_since.get_or_insert(now);
            let request = wire::KeepaliveRequest {
                leases: due,
                served_certificate_expires_at: self
                    .leases
                    .served_certificate_expires_at
                    .load(Ordering::Relaxed),
            };
            if sender.try_send(request).is_err() {
                let reason = "the replica does not read keepalives";
                return Err(StreamEnd::Broken(reason.to_owned()));
            }
        }

        Ok(next)
    }

    fn on_response(&mut self, response: wire::KeepaliveResponse) -> Result<(), StreamEnd> {
        self.has_response = true;
        // A replica without a leader can send notices although it renews no lease. So a notice must
        // not stop the timeout that leads to another replica.
        if !response.unsolicited {
            self.pending_since = None;
        }

        let cluster = response.cluster_id;
        let known = self.leases.cluster();
        if cluster != 0 && cluster != known {
            if known != 0 && !self.accepts_other_cluster {
                return Err(StreamEnd::ClusterMismatch);
            }
            // The instances must register again in another registry, unless it was restored from
            // the known one and so still has the leases.
            if known != 0 && known != response.restored_from {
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
        for route in response.routes {
            self.leases.route_received(route, response.restored_from);
        }
        set_unavailable(self.leases, None);

        for lost in &response.lost {
            self.with_lease(lost, |lease| lease.mark_lost(lost.lease));
        }
        for retired in &response.retire {
            self.with_lease(retired, |lease| {
                lease.shutdown_requested.send_replace(true);
            });
        }
        if let Some(drained) = &response.drained {
            self.leases.set_drained(&drained.leases);
        }
        for requested in &response.keepalive_now {
            self.with_lease(requested, |lease| lease.grant().next_keepalive = None);
        }

        if response.going_away {
            return Err(StreamEnd::Broken("the replica is stopping".to_owned()));
        }
        Ok(())
    }

    /// Calls a function with a lease, if it is still the current lease of its instance.
    fn with_lease(&self, reference: &wire::LeaseRef, apply: impl FnOnce(&Lease)) {
        let key = Key {
            service: reference.service.clone(),
            instance_id: reference.instance_id.clone(),
        };
        let lease = self.leases.lock().get(&key).cloned();
        let Some(lease) = lease else {
            return;
        };

        let is_current = reference.lease != 0 && lease.grant().number == reference.lease;
        if is_current {
            apply(&lease);
        }
    }
}

fn no_response(timeout: Duration) -> StreamEnd {
    StreamEnd::Broken(format!("no response within {timeout:.1?}"))
}
