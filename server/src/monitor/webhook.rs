//! Delivers rollout and alarm events to the webhook while this replica is the leader.
//!
//! Each subject (a rollout or an alarm) has its events delivered in order, and one subject's
//! retries don't hold up the others. Rollout events are replicated, so they survive leader changes
//! and may be delivered more than once. Alarm events are only queued in memory.
//!
//! Delivery isn't guaranteed. An event is dropped if the receiver rejects it permanently, if it is
//! still failing after an hour, or if its queue overflows (32 events per rollout, 8 per alarm).

mod alarm_queue;
mod event;
pub mod http_request;
mod test_event;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{debug, warn};
use trimtab_client_core::backoff::Backoff;
use trimtab_proto::v1::Alarm;
use trimtab_registry::command::Command;
use trimtab_registry::rollout::{Notification, Rollout};
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use self::alarm_queue::AlarmQueue;
use self::event::Event;
use crate::monitor::Monitor;
use crate::monitor::webhook::http_request::Sender;
use crate::tasks::{propagate_panic, ticks};
use crate::wall_clock;

const TICK: Duration = Duration::from_millis(500);

/// Age at which an undelivered event is dropped.
const AGE_MAX: Duration = Duration::from_secs(3_600);

/// Bounds for the exponential backoff between attempts.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Delivery state for one leader term. Dropping it cancels in-flight deliveries.
#[derive(Default)]
struct Deliveries {
    /// Pending alarm events. Rollout events are queued in the registry instead.
    alarms: AlarmQueue,
    /// In-flight deliveries. Each task returns the subject of the event it handled.
    tasks: JoinSet<String>,
    /// Subjects that have a delivery in flight.
    busy_subjects: BTreeSet<String>,
    /// Queued rollout events that have already been logged as too old or about to be displaced.
    warned_events: BTreeSet<EventKey>,
}

/// Identifies a rollout event.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct EventKey {
    subject: String,
    revision: u64,
}

/// Delivers events for the duration of one leader term.
pub(crate) async fn run(monitor: &Arc<Monitor>) {
    let Some(sender) = &monitor.webhook else {
        return;
    };

    let mut ticks = ticks(TICK);
    let mut deliveries = Deliveries::default();
    // The subscription first yields the alarms that are already firing. The previous leader may not
    // have sent those alarms to the webhook.
    let mut changes = monitor.subscribe_to_alarms();
    loop {
        ticks.tick().await;
        while let Ok(change) = changes.try_recv() {
            let has_all_traffic = has_all_traffic(&monitor.cluster.raft.registry(), &change.alarm);
            deliveries.alarms.push(change, has_all_traffic);
        }
        for event in deliveries.next_events(monitor) {
            deliveries.busy_subjects.insert(event.subject.clone());
            deliveries
                .tasks
                .spawn(deliver(monitor.clone(), sender.clone(), event));
        }
    }
}

/// Returns `true` if the alarm's group has 100% of the weight.
fn has_all_traffic(registry: &Registry, alarm: &Alarm) -> bool {
    let service = alarm
        .service
        .parse()
        .ok()
        .and_then(|name| registry.service(&name));
    let only = service.and_then(|service| service.route()?.weights.only());
    only.is_some_and(|group| group.as_str() == alarm.group)
}

impl Deliveries {
    /// Returns the next event for each subject that has no delivery in flight.
    fn next_events(&mut self, monitor: &Monitor) -> Vec<Event> {
        while let Some(subject) = self.tasks.try_join_next().and_then(propagate_panic) {
            self.busy_subjects.remove(&subject);
        }

        let mut events = match monitor.last_status() {
            Some(status) => {
                self.alarms
                    .pop_due(status.checked_at, status.all_alarms(), &self.busy_subjects)
            }
            None => Vec::new(),
        };

        let registry = monitor.cluster.raft.registry();
        let rollouts = registry.rollouts();
        let now = wall_clock::now();
        let already_warned = std::mem::take(&mut self.warned_events);
        for rollout in rollouts.open().chain(rollouts.closed()) {
            self.warn_about_dropped_events(rollout, now, &already_warned);

            let next = rollout
                .notifications
                .iter()
                .find(|notification| now < notification.at.saturating_add(AGE_MAX));
            if let Some(next) = next
                && !self
                    .busy_subjects
                    .contains(&event::rollout_subject(rollout))
            {
                let cluster_id = monitor.cluster.raft.cluster_id();
                let alarms = monitor.cached_alarms();
                events.push(Event::from_rollout(
                    cluster_id,
                    &registry,
                    rollout,
                    next,
                    &alarms,
                    &monitor.cached_error_rates(),
                ));
            }
        }
        events
    }

    /// Warns once about each event that is too old or is about to be displaced from a full queue.
    fn warn_about_dropped_events(
        &mut self,
        rollout: &Rollout,
        now: Timestamp,
        already_warned: &BTreeSet<EventKey>,
    ) {
        let is_full = rollout.notifications.len() >= Notification::QUEUED_MAX;
        for (position, queued) in rollout.notifications.iter().enumerate() {
            let problem = if now >= queued.at.saturating_add(AGE_MAX) {
                "webhook event is too old; dropping it"
            } else if is_full && position == 0 {
                "webhook queue is full; the next event will displace this one"
            } else {
                break;
            };

            let key = EventKey {
                subject: event::rollout_subject(rollout),
                revision: queued.revision.0,
            };
            if !already_warned.contains(&key) {
                warn!(subject = %key.subject, revision = key.revision, "{problem}");
            }
            self.warned_events.insert(key);
        }
    }
}

/// Retries an event until it is delivered, permanently rejected or too old, then returns its
/// subject.
async fn deliver(monitor: Arc<Monitor>, sender: Arc<Sender>, event: Event) -> String {
    let message = &event.message;
    let id = &message.id;

    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    while let Err(error) = sender
        .send(monitor.cluster.raft.cluster_id(), message)
        .await
    {
        let delay = backoff.next(&mut rand::rng());
        let wait = error
            .retry_after()
            .map_or(delay, |retry_after| retry_after.max(delay));
        let deadline = message.at.saturating_add(AGE_MAX);
        let remaining = deadline.saturating_duration_since(wall_clock::now());
        if error.is_permanent() || remaining.is_zero() {
            sender.record_drop(message, &error);
            warn!(id, %error, "failed to deliver webhook event; dropping it");
            break;
        }

        warn!(id, %error, "failed to deliver webhook event; retrying");
        sleep(wait.min(remaining)).await;
    }

    if let Some(confirmation) = event.confirmation
        && let Err(error) = monitor
            .cluster
            .raft
            .propose(Command::ConfirmNotification(confirmation))
            .await
    {
        debug!(id, %error, "failed to record webhook delivery; event will be resent");
        sleep(BACKOFF_MAX).await;
    }
    event.subject
}
