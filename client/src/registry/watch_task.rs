//! Keeps a watch stream open, reconnecting as needed. The last views stay in use while
//! disconnected.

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
use trimtab_client_core::watch::reconnect::{Disconnect, Reconnect};
use trimtab_client_core::watch::subscriptions::Subscriptions;

use crate::error::{AttemptError, AttemptErrors};
use crate::registry::failed_attempt::{attempt_error, describe, is_unauthenticated};
use crate::registry::replicas::Replicas;
use crate::registry::subscriptions::SharedSubscriptions;
use crate::registry::watch_stream;

/// Consecutive connection attempts that failed before reaching a replica.
#[derive(Default)]
struct FailedConnections {
    count: usize,
    /// The most recent TLS error from each endpoint that had one.
    auth_errors: Vec<AttemptError>,
}

/// Runs until `stop` is canceled, keeping a stream open only while services are being watched.
pub(crate) async fn run(
    replicas: Replicas,
    mut caller: watch::Receiver<Arc<CallerInfo>>,
    subscriptions: Arc<SharedSubscriptions>,
    stop: CancellationToken,
) {
    let mut reconnect = Reconnect::new(replicas.len());
    let mut failures = FailedConnections::default();

    let work = async {
        loop {
            while subscriptions.read(Subscriptions::is_empty) {
                subscriptions.changed.notified().await;
            }

            let (connection, channel) = replicas.channel();
            let position = connection.position;
            let endpoint = replicas.endpoint_at(position);
            let accepted_replicas = reconnect.accepted(Instant::now());
            let caller_info = Arc::clone(&caller.borrow_and_update());
            let mut protocol = subscriptions
                .read(|watched| WatchProtocol::new(&caller_info, watched, accepted_replicas));

            let span = tracing::debug_span!("watch", replica = %endpoint);
            span.in_scope(|| tracing::debug!("opening watch stream"));
            let result = tokio::select! {
                result = watch_stream::run(&mut protocol, &subscriptions, &replicas, channel)
                    .instrument(span.clone()) => result,
                // The caller's release is only sent in `Hello`, so changing it requires a new
                // stream.
                Ok(()) = caller.changed() => continue,
            };

            match &result {
                // A status with a `source` is a transport error, so no replica was reached.
                Err(status) if status.source().is_some() => failures.record(endpoint, status),
                Ok(_) | Err(_) => failures = FailedConnections::default(),
            }
            subscriptions.set_auth_errors(failures.auth_errors(&replicas));

            let reason =
                result.unwrap_or_else(|status| DisconnectReason::Broken(describe(&status)));
            let was_established = protocol.is_established();
            span.in_scope(|| log_disconnect(&reason, was_established, endpoint));

            let disconnect = Disconnect {
                position,
                at: Instant::now(),
                reason: &reason,
                was_established,
            };
            let delay = reconnect.on_disconnect(disconnect, &mut rand::rng());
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
    fn record(&mut self, endpoint: &str, status: &Status) {
        self.count += 1;
        if is_unauthenticated(status) {
            self.auth_errors
                .retain(|attempt| attempt.endpoint != endpoint);
            self.auth_errors.push(attempt_error(endpoint, status));
        }
    }

    /// Returns the TLS errors, if any, once every endpoint has failed.
    fn auth_errors(&self, replicas: &Replicas) -> Option<AttemptErrors> {
        let all_failed = self.count >= replicas.assumed_replica_count();
        if !all_failed || self.auth_errors.is_empty() {
            return None;
        }
        Some(AttemptErrors(self.auth_errors.clone()))
    }
}

fn log_disconnect(reason: &DisconnectReason, was_established: bool, replica: &str) {
    match reason {
        DisconnectReason::Idle => {}
        DisconnectReason::GoingAway(_) => tracing::debug!(%replica, "the replica is shutting down"),
        DisconnectReason::MaxAge => {
            tracing::debug!(%replica, "watch stream reached its maximum age; reconnecting")
        }
        DisconnectReason::Stale | DisconnectReason::LostLeader => {
            tracing::debug!(%replica, "the replica has no leader")
        }
        DisconnectReason::ClusterMismatch => {
            tracing::info!(%replica, "the replica belongs to another cluster; looking for the original cluster");
        }
        DisconnectReason::Broken(reason) if was_established => {
            tracing::info!(%replica, %reason, "watch stream disconnected; using the last known views");
        }
        DisconnectReason::Broken(reason) => {
            tracing::debug!(%replica, %reason, "failed to open the watch stream");
        }
    }
}
