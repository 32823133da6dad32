//! Streams how many callers acknowledged a revision.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, stream};
use tokio::sync::Semaphore;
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

/// Maximum number of callers that one answer lists as behind.
const LAGGARDS_MAX: usize = 100;
/// Minimum time between two requests to the replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The time between two requests is at least the age of the stream divided by this. So a stream
/// that never ends costs little.
const POLL_BACKOFF_DIVISOR: u32 = 20;
/// Minimum time between two requests when all connected callers have confirmed, and others may
/// reconnect.
const ABSENT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which an answer is sent although nothing changed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl Monitor {
    /// Sends an answer after each change and each second, until all callers have confirmed.
    /// Each collection of acks takes one of the permits of `collections`, if there are any.
    pub(crate) fn acks(
        self: &Arc<Self>,
        request: AcksRequest,
        collections: Option<Arc<Semaphore>>,
    ) -> Result<impl Stream<Item = Result<AcksResponse, Status>> + Send + use<>, Status> {
        if request.services.is_empty() || request.services.len() > SERVICES_PER_CHANGE_MAX {
            return Err(from_invalid(Invalid::new(
                "services",
                request.services.len(),
                "must be 1 to 64",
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
            collections,
            opened: Instant::now(),
            last: None,
            ended: false,
        };

        // Each answer is computed in a task of its own, because a stream is not polled while its
        // client reads nothing. Its requests to other replicas would then stay unread, and block
        // the connections to them.
        Ok(stream::unfold(wait, |mut wait| async move {
            let next = tokio::spawn(async move {
                let response = wait.next().await?;
                Some((response, wait))
            });
            AbortOnDropHandle::new(next).await.ok()?
        }))
    }
}

/// The state of one stream that waits for acks.
struct AckWait {
    monitor: Arc<Monitor>,
    services: Vec<ServiceName>,
    revision: u64,
    collections: Option<Arc<Semaphore>>,
    opened: Instant,
    last: Option<SentResponse>,
    ended: bool,
}

struct SentResponse {
    response: AcksResponse,
    sent_at: Instant,
}

impl AckWait {
    /// Collects the acks from all replicas. Returns when all callers have confirmed the revision,
    /// or after a short time.
    async fn collect(&self) -> Acks {
        let collector = &self.monitor.callers.ack_collector;
        let services = &self.services;
        let revision = self.revision;

        let permit = async || self.collections.as_ref()?.acquire().await.ok();
        let (_permit, waits_for) = match permit().now_or_never() {
            Some(permit) => (permit, revision),
            // No permit is free, as when hundreds of instances of a service drain at once. If each
            // stream waited for slow callers while it holds a permit, these waits would add up. So
            // this stream waits first, and then collects without a wait (revision 0).
            None => {
                collector.confirmed(services, revision).await;
                (permit().await, 0)
            }
        };

        // A replica that has not applied the change may not know all members, and so may miss
        // callers. Its answer must not count as complete.
        let is_behind = self.is_behind();
        let callers = collector.collect_when(services, waits_for).await;
        let mut acks = callers.acks(services, revision);
        if is_behind {
            let reason_to_wait = "the replica that answers has not applied the change yet";
            acks.reasons_to_wait.push(reason_to_wait.to_owned());
        }
        acks
    }

    fn is_behind(&self) -> bool {
        self.monitor.cluster.raft.status().borrow().applied < self.revision
    }

    fn log_response(&self, response: &AcksResponse) {
        let message = if response.complete {
            "wait for acks is complete"
        } else {
            "acks are missing"
        };
        debug!(
            services = ?self.services,
            revision = self.revision,
            callers = response.callers,
            confirmed = response.confirmed,
            absent = response.absent,
            warnings = ?response.warnings,
            waited_ms = self.opened.elapsed().as_millis(),
            "{message}"
        );
    }

    /// Collects acks until an answer is due: the first one, one that differs from the last, or one
    /// after [`PROGRESS_INTERVAL`]. `None` after a complete answer or an error.
    async fn next(&mut self) -> Option<Result<AcksResponse, Status>> {
        if self.ended {
            return None;
        }

        loop {
            // A replica that is cut off would never see the acks of callers that have left it.
            if self.last.is_some() && self.monitor.callers.server_state.is_isolated() {
                self.ended = true;
                let reason = "the replica has no leader; use another one";
                return Some(Err(Status::unavailable(reason)));
            }

            let started = Instant::now();
            let was_behind = self.is_behind();
            let acks = self.collect();
            let Some(mut acks) = self.monitor.cluster.stop.run_until_cancelled(acks).await else {
                self.ended = true;
                let reason = "the replica is stopping; use another one";
                return Some(Err(Status::unavailable(reason)));
            };

            let mut late_links = Vec::new();
            if self.opened.elapsed() >= link::CONFIRM_TIMEOUT {
                late_links = acks.drop_lagging_links();
            }

            let all_acked = acks.laggards.is_empty() && !was_behind;
            let interval = if all_acked {
                ABSENT_POLL_INTERVAL
            } else {
                POLL_INTERVAL
            };

            let mut response = message(acks);
            response.warnings.extend(late_links);
            let is_due = match &self.last {
                None => true,
                Some(last) => {
                    last.response != response || last.sent_at.elapsed() >= PROGRESS_INTERVAL
                }
            };
            if is_due {
                self.log_response(&response);
                self.ended = response.complete;
                self.last = Some(SentResponse {
                    response: response.clone(),
                    sent_at: Instant::now(),
                });
                return Some(Ok(response));
            }

            let interval = interval.max(self.opened.elapsed() / POLL_BACKOFF_DIVISOR);
            sleep_until(started + interval).await;
        }
    }
}

/// Converts the acks to a response. They are taken by value, because a waiting stream must not keep
/// the list of all callers in memory.
fn message(acks: Acks) -> AcksResponse {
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
        complete: acks.complete(),
        warnings: acks
            .warnings()
            .chain(acks.reasons_to_wait.iter().cloned())
            .collect(),
        absent: acks.absent,
        // The time is cut to whole seconds. Each change of the response is sent, so a finer time
        // would cause an answer in every round.
        extra_wait: (!acks.extra_wait.is_zero())
            .then(|| convert::duration(Duration::from_secs(acks.extra_wait.as_secs()))),
    }
}
