//! Streams progress as callers ack a revision.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, stream};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tracing::debug;
use trimtab_proto::link;
use trimtab_proto::v1::{AcksRequest, AcksResponse, Laggard};
use trimtab_registry::command::SERVICES_PER_CHANGE_MAX;
use trimtab_registry::name::ServiceName;
use trimtab_registry::rejection::Invalid;

use crate::callers::cluster_acks::Acks;
use crate::convert;
use crate::errors::from_invalid;
use crate::monitor::Monitor;

/// Maximum number of lagging callers listed per response.
const LAGGARDS_MAX: usize = 100;
/// Minimum interval between replica polls.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The poll interval is at least `stream age / POLL_BACKOFF_DIVISOR`, so long-lived streams poll
/// less often.
const POLL_BACKOFF_DIVISOR: u32 = 20;
/// Minimum poll interval once every connected caller has acked. At that point, the stream is only
/// waiting for disconnected callers to reconnect.
const ABSENT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often to send a response when nothing has changed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A revision that every caller has reached, so waiting for it returns immediately.
const ANY_REVISION: u64 = 0;

impl Monitor {
    /// Streams ack progress until all callers have acked. Sends a response whenever the progress
    /// changes, and every second otherwise.
    ///
    /// If set, `collection_permits` limits how many streams collect acks concurrently.
    pub(crate) fn acks(
        self: &Arc<Self>,
        request: AcksRequest,
        collection_permits: Option<Arc<Semaphore>>,
    ) -> Result<impl Stream<Item = Result<AcksResponse, Status>> + Send + use<>, Status> {
        if request.services.is_empty() || request.services.len() > SERVICES_PER_CHANGE_MAX {
            return Err(from_invalid(Invalid::new(
                "services",
                request.services.len(),
                "must list between 1 and 64 services",
            )));
        }
        let services: BTreeSet<ServiceName> = request
            .services
            .iter()
            .map(|name| ServiceName::parse(name))
            .collect::<Result<_, _>>()
            .map_err(from_invalid)?;

        debug!(?services, revision = request.revision, "waiting for acks");
        let wait = AckWait {
            monitor: Arc::clone(self),
            services: services.into_iter().collect(),
            revision: request.revision,
            collection_permits,
            opened_at: Instant::now(),
            last_sent: None,
            is_finished: false,
        };

        // Compute each item in its own task, so that the work finishes even if the client stops
        // reading and the stream is no longer polled. Otherwise, responses from peers could be left
        // unread and block the connections between replicas.
        Ok(stream::unfold(wait, |mut wait| async move {
            let next = tokio::spawn(async move {
                let response = wait.next_response().await?;
                Some((response, wait))
            });
            AbortOnDropHandle::new(next).await.ok()?
        }))
    }
}

/// The state of one ack progress stream.
struct AckWait {
    monitor: Arc<Monitor>,
    services: Vec<ServiceName>,
    revision: u64,
    collection_permits: Option<Arc<Semaphore>>,
    opened_at: Instant,
    last_sent: Option<SentResponse>,
    is_finished: bool,
}

struct SentResponse {
    response: AcksResponse,
    sent_at: Instant,
}

impl AckWait {
    /// Collects acks from every replica, waiting briefly for callers that haven't acked yet.
    async fn collect(&self) -> Acks {
        let collector = &self.monitor.callers.ack_collector;
        let services = &self.services;
        let revision = self.revision;

        let (_permit, awaited_revision) = match self.acquire_permit().now_or_never() {
            Some(permit) => (permit, revision),
            // No permit is free, for example because hundreds of instances are draining together.
            // Wait for this replica's callers first, and only then take a permit to collect
            // whichever acks have arrived. Holding a permit during the wait would make the streams
            // wait for slow callers one after another.
            None => {
                collector.wait_for_local_acks(services, revision).await;
                (self.acquire_permit().await, ANY_REVISION)
            }
        };

        // Don't report completion until this replica has applied the change. Before then, it may
        // not know about every cluster member, and could miss a new member's callers.
        let is_behind = self.is_behind();
        let callers = collector
            .collect_after_acks(services, awaited_revision)
            .await;
        let mut acks = callers.acks(services, revision);
        if is_behind {
            let reason_to_wait = "this replica has not applied the change yet";
            acks.reasons_to_wait.push(reason_to_wait.to_owned());
        }
        acks
    }

    /// Waits for a turn to collect acks. Returns `None` immediately if there is no limit.
    async fn acquire_permit(&self) -> Option<SemaphorePermit<'_>> {
        let permits = self.collection_permits.as_ref()?;
        permits.acquire().await.ok()
    }

    /// Returns whether `response` is the first, shows progress or is needed as a periodic update.
    fn should_send(&self, response: &AcksResponse) -> bool {
        let Some(last_sent) = &self.last_sent else {
            return true;
        };
        last_sent.response != *response || last_sent.sent_at.elapsed() >= PROGRESS_INTERVAL
    }

    fn poll_interval(&self, all_acked: bool) -> Duration {
        let minimum = if all_acked {
            ABSENT_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        };
        minimum.max(self.opened_at.elapsed() / POLL_BACKOFF_DIVISOR)
    }

    /// Returns whether this replica has yet to apply the revision.
    fn is_behind(&self) -> bool {
        self.monitor.cluster.raft.status().borrow().applied < self.revision
    }

    fn log_response(&self, response: &AcksResponse) {
        let message = if response.complete {
            "all acks received"
        } else {
            "acks still pending"
        };
        debug!(
            services = ?self.services,
            revision = self.revision,
            callers = response.callers,
            confirmed = response.confirmed,
            absent = response.absent,
            warnings = ?response.warnings,
            waited_ms = self.opened_at.elapsed().as_millis(),
            "{message}"
        );
    }

    /// Returns the next response, once progress changes or [`PROGRESS_INTERVAL`] elapses.
    ///
    /// The first response is sent unconditionally. Returns `None` after completion or an error.
    async fn next_response(&mut self) -> Option<Result<AcksResponse, Status>> {
        if self.is_finished {
            return None;
        }

        let response = match self.wait_for_progress().await {
            Ok(response) => response,
            Err(status) => {
                self.is_finished = true;
                return Some(Err(status));
            }
        };

        self.log_response(&response);
        self.is_finished = response.complete;
        self.last_sent = Some(SentResponse {
            response: response.clone(),
            sent_at: Instant::now(),
        });
        Some(Ok(response))
    }

    /// Polls the replicas until there is a response to send.
    async fn wait_for_progress(&self) -> Result<AcksResponse, Status> {
        loop {
            // End the stream if this replica is partitioned. It would never see acks from callers
            // that have moved to other replicas.
            if self.last_sent.is_some() && self.monitor.callers.server_state.is_isolated() {
                let reason = "the replica has no leader; try another replica";
                return Err(Status::unavailable(reason));
            }

            let started = Instant::now();
            let was_behind = self.is_behind();
            let collection = self.collect();
            let Some(mut acks) = self
                .monitor
                .cluster
                .stop
                .run_until_cancelled(collection)
                .await
            else {
                let reason = "the replica is shutting down; try another replica";
                return Err(Status::unavailable(reason));
            };

            let mut link_warnings = Vec::new();
            if self.opened_at.elapsed() >= link::CONFIRM_TIMEOUT {
                link_warnings = acks.drop_lagging_links();
            }

            let all_acked = acks.laggards.is_empty() && !was_behind;
            let mut response = into_response(acks);
            response.warnings.extend(link_warnings);
            if self.should_send(&response) {
                return Ok(response);
            }

            sleep_until(started + self.poll_interval(all_acked)).await;
        }
    }
}

/// Converts `acks` to a response, consuming it so that a waiting stream doesn't keep the full
/// caller list in memory.
fn into_response(acks: Acks) -> AcksResponse {
    let laggards = acks.laggards.iter().take(LAGGARDS_MAX);
    AcksResponse {
        callers: acks.callers as u32,
        confirmed: acks.confirmed() as u32,
        laggards: laggards
            .map(|caller| Laggard {
                caller_id: caller.caller_id.clone(),
                name: caller.name.clone(),
                replica_id: caller.replica,
                service: caller.service.clone(),
                revision: caller.revision,
                kind: caller.kind.clone(),
                profile: caller.profile,
            })
            .collect(),
        unreachable_replicas: acks.unreachable.iter().copied().map(u64::from).collect(),
        complete: acks.is_complete(),
        warnings: acks
            .warnings()
            .chain(acks.reasons_to_wait.iter().cloned())
            .collect(),
        absent: acks.absent,
        // Truncate to whole seconds, or every poll would look like a change and trigger a response.
        extra_wait: (!acks.extra_wait.is_zero())
            .then(|| convert::duration(Duration::from_secs(acks.extra_wait.as_secs()))),
    }
}
