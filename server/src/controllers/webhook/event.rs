//! The events of the webhook, with their JSON (pure). docs/guides/webhook.md describes them.

use std::collections::BTreeMap;

use serde_json::json;
use trimtab_proto::checksum;
use trimtab_proto::v1::{Alarm, AlarmKind, Severity};
use trimtab_registry::command::ConfirmNotification;
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Notification, NotificationKind, Rollout};
use trimtab_registry::state::Registry;

use crate::admin::describe_rollout::describe;
use crate::admin::overview::Survey;
use crate::webhook_sender::Message;

#[derive(Debug)]
pub(super) struct Event {
    /// Names the rollout or the alarm.
    pub(super) subject: String,
    pub(super) message: Message,
    /// What to propose after the delivery.
    pub(super) confirmation: Option<ConfirmNotification>,
}

/// The critical alarms of the last survey by subject, each with its service.
#[derive(Debug, Default)]
pub(super) struct Alarms(BTreeMap<String, (Option<String>, Alarm)>);

pub(super) fn subject_of(rollout: &Rollout) -> String {
    format!("rollout-{}", rollout.id)
}

impl Event {
    pub(super) fn of_rollout(
        cluster: u64,
        registry: &Registry,
        rollout: &Rollout,
        change: &Notification,
    ) -> Event {
        let share = percent(change.share);
        let (kind, what) = match change.kind {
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
            NotificationKind::CanaryWorse => (
                "rollout.canary_worse",
                format!(
                    "has found that the new release is worse, and it still has {share}% of the calls"
                ),
            ),
            NotificationKind::RolledBack => (
                "rollout.rolled_back",
                format!("was rolled back at {share}%"),
            ),
            NotificationKind::Shipped => ("rollout.shipped", "has shipped".to_owned()),
            NotificationKind::ControlWorse => (
                "rollout.control_worse",
                "has found that the old release is worse, so a rollback may do harm".to_owned(),
            ),
        };
        let canaries = rollout
            .canaries
            .iter()
            .map(|canary| format!("{} {}", canary.service, canary.group));
        let mut text = format!(
            "The rollout of {} {what}",
            Vec::from_iter(canaries).join(", ")
        );
        if !change.message.is_empty() {
            text.extend([": ", &change.message]);
        }
        let mut described = describe(registry, rollout, None, None);
        // It can have secrets.
        described.check_output.clear();
        let subject = subject_of(rollout);
        let id = format!("{subject}-{}-{cluster:x}", change.revision);
        Event {
            message: Message {
                id,
                kind,
                at_ms: change.at_ms,
                text,
                data: json!({ "rollout": described }),
            },
            confirmation: Some(ConfirmNotification {
                id: rollout.id,
                revision: change.revision,
            }),
            subject,
        }
    }
}

impl Alarms {
    /// Returns an event for each critical alarm that has begun or ended since the last survey.
    pub(super) fn update(&mut self, survey: &Survey) -> Vec<Event> {
        let of_services = survey.services.iter().flat_map(|service| {
            service
                .alarms
                .iter()
                .map(|alarm| (Some(&service.service), alarm))
        });
        let all = of_services.chain(survey.alarms.iter().map(|alarm| (None, alarm)));
        let critical = all.filter(|(_, alarm)| match alarm.kind() {
            // The survey can be from before this replica's election.
            AlarmKind::NoLeader => false,
            // The rollout waits for a deploy job that has ended, and has no event for that.
            AlarmKind::CheckOverdue => true,
            _ => alarm.severity() == Severity::Critical,
        });
        let now = critical.map(|(service, alarm)| {
            let key = format!("{service:?} {} {}", alarm.kind, alarm.replica_id);
            (
                format!("alarm-{:x}", checksum(key.as_bytes())),
                (service.cloned(), alarm.clone()),
            )
        });
        let before = std::mem::replace(&mut self.0, now.collect());
        let began = self
            .0
            .iter()
            .filter(|(subject, _)| !before.contains_key(*subject));
        let ended = before
            .iter()
            .filter(|(subject, _)| !self.0.contains_key(*subject));
        let events = began.chain(ended).map(|(subject, (service, alarm))| {
            let name = service.as_deref().unwrap_or("the registry");
            let (kind, text) = if before.contains_key(subject) {
                (
                    "alarm.ended",
                    format!("This alarm of {name} has ended. It said: {}", alarm.message),
                )
            } else {
                ("alarm.began", format!("Alarm of {name}: {alarm}"))
            };
            let id = format!("{subject}-{}", survey.at_ms);
            Event {
                message: Message {
                    id,
                    kind,
                    at_ms: survey.at_ms,
                    text,
                    data: json!({ "service": service, "alarm": alarm }),
                },
                confirmation: None,
                subject: subject.clone(),
            }
        });
        events.collect()
    }
}
