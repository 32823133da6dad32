//! Keeps a watch stream open to one replica. Without a stream, the last views stay in use.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::Instrument as _;
use trimtab_client_core::caller_info::CallerInfo;
use trimtab_client_core::watch::protocol::{DisconnectReason, WatchProtocol};
use trimtab_client_core::watch::reconnect::Reconnect;
use trimtab_client_core::watch::subscriptions::Subscriptions;

use crate::error::{AttemptError, AttemptErrors};
use crate::registry::failed_attempt::{attempt_error, describe, is_unauthenticated};
use crate::registry::replicas::Replicas;
use crate::registry::subscriptions::SharedSubscriptions;
use crate::registry::watch_stream;

/// Consecutive connections that failed before a replica could answer.
#[derive(Default)]
struct FailedConnections {
    count: usize,
    /// The last error about TLS of each endpoint that had one.
    untrusted: Vec<AttemptError>,
}

/// Runs until `stop`. There is no stream while no service is watched.
pub(crate) async fn run(
    replicas: Replicas,
    mut caller: watch::Receiver<Arc<CallerInfo>>,
    subscriptions: Arc<SharedSubscriptions>,
    stop: CancellationToken,
) {
    let mut reconnect = Reconnect::new(replicas.len());
    let mut failed = FailedConnections::default();

    let work = async {
        loop {
            while subscriptions.read(Subscriptions::is_empty) {
                subscriptions.changed.notified().await;
            }

            let (connection, channel) = replicas.channel();
            let position = connection.position;
            let endpoint = replicas.endpoint_at(position);
            let accepted = reconnect.accepted(Instant::now());
            let hello = Arc::clone(&caller.borrow_and_update());
            let mut protocol =
                subscriptions.read(|watched| WatchProtocol::new(&hello, watched, accepted));

            let span = tracing::debug_span!("watch", replica = %endpoint);
            span.in_scope(|| tracing::debug!("opening watch stream"));
            let ended = tokio::select! {
                ended = watch_stream::run(&mut protocol, &subscriptions, &replicas, channel)
                    .instrument(span.clone()) => ended,
                // Only the first message of a stream names the release of the caller. So a change
                // of the release needs a new stream.
                Ok(()) = caller.changed() => continue,
            };

            failed.record(endpoint, ended.as_ref().err());
            subscriptions.set_untrusted(failed.untrusted(&replicas));
            let reason = ended.unwrap_or_else(|status| DisconnectReason::Broken(describe(&status)));
            let was_established = protocol.is_established();
            span.in_scope(|| log(&reason, was_established, endpoint));

            let at = (position, Instant::now());
            let delay = reconnect.on_disconnect(at, &reason, was_established, &mut rand::rng());
            let Some(delay) = delay else {
                continue;
            };
            replicas.fail_over(connection);
            sleep(delay).await;
        }
    };

    tokio::select! {
        () = stop.cancelled() => {}
        () = work => {}
    }
}

impl FailedConnections {
    /// Records the end of a stream. `error` is set if it could not be opened.
    fn record(&mut self, endpoint: &str, error: Option<&Status>) {
        // Only errors of the transport have a source. Any other end shows that a replica was
        // reached, so the count starts again.
        let Some(status) = error.filter(|status| status.source().is_some()) else {
            *self = Self::default();
            return;
        };

        self.count += 1;
        if is_unauthenticated(status) {
            self.untrusted.retain(|known| known.endpoint != endpoint);
            self.untrusted.push(attempt_error(endpoint, status));
        }
    }

    /// The errors about TLS, if there are any and all endpoints have failed.
    fn untrusted(&self, replicas: &Replicas) -> Option<AttemptErrors> {
        let all_failed = self.count >= replicas.attempts_per_round();
        (all_failed && !self.untrusted.is_empty()).then(|| AttemptErrors(self.untrusted.clone()))
    }
}

fn log(reason: &DisconnectReason, was_established: bool, replica: &str) {
    match reason {
        DisconnectReason::Idle => {}
        DisconnectReason::GoingAway(_) => tracing::debug!(%replica, "the replica is stopping"),
        DisconnectReason::MaxAge => tracing::debug!(%replica, "moving to another replica"),
        DisconnectReason::Stale | DisconnectReason::LostLeader => {
            tracing::debug!(%replica, "the replica has no leader")
        }
        DisconnectReason::ClusterMismatch => {
            tracing::info!(%replica, "another cluster answers here, searching the known one");
        }
        DisconnectReason::Broken(reason) if was_established => {
            tracing::info!(%replica, %reason, "the watch stream broke, the last views stay in use");
        }
        DisconnectReason::Broken(reason) => {
            tracing::debug!(%replica, %reason, "no watch stream");
        }
    }
}
