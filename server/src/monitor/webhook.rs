//! Sends the changes of rollouts and of critical alarms to a webhook, while this replica leads.
//!
//! The events of one subject are sent in order. A subject whose event fails delays no other one.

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
use trimtab_registry::state::Registry;

use self::alarm_queue::AlarmQueue;
use self::event::Event;
use crate::monitor::Monitor;
use crate::monitor::webhook::http_request::Sender;
use crate::tasks::{propagate_panic, ticks};
use crate::wall_clock;

const TICK: Duration = Duration::from_millis(500);

/// An older event is not sent any more.
const AGE_MAX: Duration = Duration::from_secs(3_600);

/// Bounds of the pause after a failed attempt. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The deliveries of one term. Dropping it ends them.
#[derive(Default)]
struct Deliveries {
    /// The events of rollouts wait in the registry, and not here.
    alarms: AlarmQueue,
    /// Each task returns its subject.
    tasks: JoinSet<String>,
    busy: BTreeSet<String>,
}

/// Runs for one term of this replica as the leader.
pub(crate) async fn run(monitor: &Arc<Monitor>) {
    let Some(sender) = &monitor.webhook else {
        return;
    };

    let mut ticks = ticks(TICK);
    let mut deliveries = Deliveries::default();
    // The current alarms come first, because the last leader may not have sent them.
    let mut changes = monitor.subscribe_to_alarms();
    loop {
        ticks.tick().await;
        while let Ok(change) = changes.try_recv() {
            let has_all_traffic = has_all_traffic(&monitor.cluster.raft.registry(), &change.alarm);
            deliveries.alarms.push(change, has_all_traffic);
        }
        for event in deliveries.next_events(monitor) {
            deliveries.busy.insert(event.subject.clone());
            deliveries
                .tasks
                .spawn(deliver(monitor.clone(), sender.clone(), event));
        }
    }
}

/// Whether the group of an alarm is the only one with weight.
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
    /// The oldest event of each subject that has no delivery running.
    fn next_events(&mut self, monitor: &Monitor) -> Vec<Event> {
        while let Some(subject) = self.tasks.try_join_next().and_then(propagate_panic) {
            self.busy.remove(&subject);
        }

        let mut events = match monitor.last_status() {
            Some(status) => self
                .alarms
                .pop_due(status.at, status.all_alarms(), &self.busy),
            None => Vec::new(),
        };

        let registry = monitor.cluster.raft.registry();
        let rollouts = registry.rollouts();
        let now = wall_clock::now();
        for rollout in rollouts.open().chain(rollouts.closed()) {
            let next = rollout
                .notifications
                .iter()
                .find(|notification| now < notification.at.saturating_add(AGE_MAX));
            if let Some(next) = next
                && !self.busy.contains(&event::rollout_subject(rollout))
            {
                let cluster_id = monitor.cluster.raft.cluster_id();
                events.push(Event::from_rollout(cluster_id, &registry, rollout, next));
            }
        }
        events
    }
}

/// Sends an event until it is received, refused or too old. Returns its subject.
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
            warn!(id, %error, "the webhook has not taken this event, and it is not sent again");
            break;
        }

        warn!(id, %error, "the webhook failed: the event is sent again");
        sleep(wait.min(remaining)).await;
    }

    if let Some(confirmation) = event.confirmation
        && let Err(error) = monitor
            .cluster
            .raft
            .propose(Command::ConfirmNotification(confirmation))
            .await
    {
        debug!(id, %error, "the event is not confirmed, so it is sent again");
        sleep(BACKOFF_MAX).await;
    }
    event.subject
}
