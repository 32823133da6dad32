//! The events of the webhook, with their JSON (pure). docs/guides/webhook.md describes them.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use trimtab_proto::checksum;
use trimtab_proto::v1::{Alarm, AlarmKind, Severity};
use trimtab_registry::command::ConfirmNotification;
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Notification, NotificationKind, Rollout};
use trimtab_registry::state::Registry;

use crate::admin::describe_rollout::describe;
use crate::admin::overview::Survey;

#[derive(Debug)]
pub(super) struct Event {
    /// Names the rollout or the alarm.
    pub(super) subject: String,
    pub(super) id: String,
    pub(super) at_ms: u64,
    pub(super) body: String,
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
            body: body(
                &id,
                kind,
                change.at_ms,
                &text,
                &json!({ "rollout": described }),
            ),
            confirmation: Some(ConfirmNotification {
                id: rollout.id,
                revision: change.revision,
            }),
            at_ms: change.at_ms,
            subject,
            id,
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
        // The survey can be from before this replica's election.
        let critical = all.filter(|(_, alarm)| {
            alarm.severity() == Severity::Critical && alarm.kind() != AlarmKind::NoLeader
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
                ("alarm.began", format!("Critical alarm of {name}: {alarm}"))
            };
            let id = format!("{subject}-{}", survey.at_ms);
            Event {
                body: body(
                    &id,
                    kind,
                    survey.at_ms,
                    &text,
                    &json!({ "service": service, "alarm": alarm }),
                ),
                confirmation: None,
                at_ms: survey.at_ms,
                subject: subject.clone(),
                id,
            }
        });
        events.collect()
    }
}

fn body(id: &str, kind: &str, at_ms: u64, text: &str, data: &Value) -> String {
    let timestamp =
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(at_ms)).to_string();
    json!({ "id": id, "type": kind, "timestamp": timestamp, "text": text, "data": data })
        .to_string()
}
