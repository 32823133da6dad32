//! Builds webhook events and their JSON payloads (pure). See `docs/guides/webhooks.md`.

use serde_json::json;
use trimtab_proto::checksum;
use trimtab_proto::v1::Alarm;
use trimtab_registry::command::ConfirmNotification;
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Notification, NotificationKind, Rollout, State};
use trimtab_registry::route::WHOLE;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;
use trimtab_rollout::status::ErrorRates;

use crate::monitor::alarm_tracker::{AlarmKey, Change};
use crate::monitor::describe_rollout::describe;
use crate::monitor::webhook::http_request::Message;

#[derive(Debug)]
pub(super) struct Event {
    /// Identifies the rollout or alarm that the event is about.
    pub(super) subject: String,
    pub(super) message: Message,
    /// The command that removes a rollout event from the replicated queue after delivery.
    pub(super) confirmation: Option<ConfirmNotification>,
}

pub(super) fn rollout_subject(rollout: &Rollout) -> String {
    format!("rollout-{}", rollout.id)
}

impl Event {
    pub(super) fn from_rollout(
        cluster_id: u64,
        registry: &Registry,
        rollout: &Rollout,
        notification: &Notification,
        alarms: &[Alarm],
        error_rates: &ErrorRates,
    ) -> Event {
        let (kind, phrase) = event_kind_and_phrase(notification, rollout);
        let canaries: Vec<String> = rollout
            .canaries
            .iter()
            .map(|canary| format!("{} {}", canary.service, canary.group))
            .collect();
        let event = format!("The {} of {} {phrase}", rollout.noun(), canaries.join(", "));

        // If the rollout has moved on, its status would describe a later event.
        let description = describe(registry, rollout, None, alarms, error_rates);
        let is_latest = rollout.notifications.last() == Some(notification)
            && rollout.changed_at <= notification.at;
        let text = match notification.message.as_str() {
            _ if is_latest => description.status().paragraph(&event),
            "" => event,
            message => format!("{event}: {message}"),
        };

        let subject = rollout_subject(rollout);
        let id = format!("{subject}-{}-{cluster_id:x}", notification.revision);
        Event {
            message: Message {
                id,
                kind,
                at: notification.at,
                text,
                data: json!({ "rollout": description }),
            },
            confirmation: Some(ConfirmNotification {
                id: rollout.id,
                revision: notification.revision,
            }),
            subject,
        }
    }
}

/// Returns the event type for a rollout notification and the verb phrase for its text.
fn event_kind_and_phrase(notification: &Notification, rollout: &Rollout) -> (&'static str, String) {
    let share = percent(notification.share);
    let has_shipped = rollout.state() == State::Completed && notification.share == WHOLE;
    match notification.kind {
        NotificationKind::Started => ("rollout.started", "has started".to_owned()),
        NotificationKind::SteppedBack => {
            ("rollout.stepped_back", format!("stepped back to {share}%"))
        }
        // Only a live rollout can be held, but one that has shipped needs the same attention.
        NotificationKind::Held if has_shipped => {
            ("rollout.held", format!("can't step back from {share}%"))
        }
        NotificationKind::Held => ("rollout.held", format!("is held at {share}%")),
        NotificationKind::Paused => ("rollout.paused", format!("is paused at {share}%")),
        NotificationKind::TakenOver => (
            "rollout.taken_over",
            "was taken over by an operator, which stopped canary analysis".to_owned(),
        ),
        NotificationKind::CanaryDegraded => (
            "rollout.canary_degraded",
            format!("found that the canary is degraded but still receives {share}% of traffic"),
        ),
        NotificationKind::RolledBack => (
            "rollout.rolled_back",
            format!("was rolled back from {share}%"),
        ),
        NotificationKind::Passed => ("rollout.passed", format!("passed at {share}%")),
        NotificationKind::Completed => ("rollout.completed", "has completed".to_owned()),
        NotificationKind::ControlDegraded => (
            "rollout.control_degraded",
            "found that the old release is worse, so rolling back could be harmful".to_owned(),
        ),
    }
}

pub(super) fn alarm_subject(alarm: &Alarm) -> String {
    let key = format!("{:?}", AlarmKey::new(alarm));
    format!("alarm-{:x}", checksum(key.as_bytes()))
}

pub(super) fn from_alarm(change: Change, alarm: &Alarm, at: Timestamp) -> Event {
    let service = Some(alarm.service.as_str()).filter(|service| !service.is_empty());
    let name = service.unwrap_or("the registry");
    let (kind, text) = match change {
        Change::AlreadyFiring | Change::Fired => {
            ("alarm.firing", format!("Alarm firing for {name}: {alarm}"))
        }
        Change::Resolved => (
            "alarm.resolved",
            format!("Alarm resolved for {name} (was: {})", alarm.message),
        ),
    };

    let subject = alarm_subject(alarm);
    Event {
        message: Message {
            id: format!("{subject}-{}", at.as_millis()),
            kind,
            at,
            text,
            data: json!({ "service": service, "alarm": alarm }),
        },
        confirmation: None,
        subject,
    }
}
