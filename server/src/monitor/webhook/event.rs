//! The events of the webhook, with their JSON (pure). docs/guides/webhooks.md describes them.

use serde_json::json;
use trimtab_proto::checksum;
use trimtab_proto::v1::Alarm;
use trimtab_registry::command::ConfirmNotification;
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Notification, NotificationKind, Rollout};
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use crate::monitor::alarm_tracker::{AlarmKey, Change};
use crate::monitor::describe_rollout::describe;
use crate::monitor::webhook::http_request::Message;

#[derive(Debug)]
pub(super) struct Event {
    /// Names the rollout or the alarm.
    pub(super) subject: String,
    pub(super) message: Message,
    /// What to propose after the delivery.
    pub(super) confirmation: Option<ConfirmNotification>,
}

pub(super) fn rollout_subject(rollout: &Rollout) -> String {
    format!("rollout-{}", rollout.id)
}

impl Event {
    pub(super) fn from_rollout(
        cluster: u64,
        registry: &Registry,
        rollout: &Rollout,
        change: &Notification,
    ) -> Event {
        let (kind, phrase) = kind_and_phrase(change);
        let canaries: Vec<String> = rollout
            .canaries
            .iter()
            .map(|canary| format!("{} {}", canary.service, canary.group))
            .collect();
        let mut text = format!("The {} of {} {phrase}", rollout.noun(), canaries.join(", "));
        if !change.message.is_empty() {
            text.extend([": ", &change.message]);
        }

        let mut description = describe(registry, rollout, None, None);
        // The output of a check can contain secrets.
        description.check_output.clear();

        let subject = rollout_subject(rollout);
        let id = format!("{subject}-{}-{cluster:x}", change.revision);
        Event {
            message: Message {
                id,
                kind,
                at: change.at,
                text,
                data: json!({ "rollout": description }),
            },
            confirmation: Some(ConfirmNotification {
                id: rollout.id,
                revision: change.revision,
            }),
            subject,
        }
    }
}

/// The type of the event for a change of a rollout, and what its text says about the rollout.
fn kind_and_phrase(change: &Notification) -> (&'static str, String) {
    let share = percent(change.share);
    match change.kind {
        NotificationKind::Started => ("rollout.started", "has started".to_owned()),
        NotificationKind::SteppedBack => {
            ("rollout.stepped_back", format!("stepped back to {share}%"))
        }
        NotificationKind::Held => ("rollout.held", format!("is held at {share}%")),
        NotificationKind::Paused => ("rollout.paused", format!("is paused at {share}%")),
        NotificationKind::TakenOver => (
            "rollout.taken_over",
            "was taken over, and is no longer judged".to_owned(),
        ),
        NotificationKind::CanaryDegraded => (
            "rollout.canary_degraded",
            format!(
                "has found that the new release is worse, and it still has {share}% of the calls"
            ),
        ),
        NotificationKind::RolledBack => (
            "rollout.rolled_back",
            format!("was rolled back at {share}%"),
        ),
        NotificationKind::Passed => ("rollout.passed", format!("passed at {share}%")),
        NotificationKind::Completed => ("rollout.completed", "has shipped".to_owned()),
        NotificationKind::ControlDegraded => (
            "rollout.control_degraded",
            "has found that the old release is worse, so a rollback may do harm".to_owned(),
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
            ("alarm.firing", format!("Alarm of {name}: {alarm}"))
        }
        Change::Resolved => (
            "alarm.resolved",
            format!("This alarm of {name} has ended. It said: {}", alarm.message),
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
