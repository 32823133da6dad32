//! Alarms about a live rollout (pure).

use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Rollout, SAFE_SHARE_MAX, State};
use trimtab_registry::service::Service;

use super::{alarm, command};
use crate::convert;

/// The alarms of a live rollout that concern one of its services.
pub(in crate::admin) fn alarms(rollout: &Rollout, service: &Service) -> Vec<Alarm> {
    let Some(canary) = rollout.canary(service.name()) else {
        return Vec::new();
    };
    let (name, group) = (&canary.service, &canary.group);
    let mut alarms = Vec::new();
    if rollout.state == State::Held {
        let (share, reason) = (percent(rollout.share()), &rollout.finding.message);
        let message = format!("the rollout of {group} is held at {share}%: {reason}");
        alarms.push(Alarm {
            group: group.to_string(),
            since: Some(convert::timestamp(rollout.changed_at_ms)),
            advice: "To see the figures, and then promote or abort it".to_owned(),
            action: command(format!("trimtab rollout status {name}")),
            ..alarm(AlarmKind::RolloutHeld, message)
        });
    }
    if let Err(finding) = service.check_control(canary) {
        let limit = percent(SAFE_SHARE_MAX);
        alarms.push(Alarm {
            advice: format!(
                "Start instances of {}. Until then the rollout of {group} makes no step beyond \
                 {limit}%",
                canary.control_names()
            ),
            ..alarm(AlarmKind::ControlTooSmall, finding.message)
        });
    }
    alarms
}

/// Whether an alarm compares releases. A live rollout does that by its own rule, and one screen
/// must not show two verdicts.
pub(super) fn is_replaced_by_rollout(alarm: &Alarm) -> bool {
    matches!(
        alarm.kind(),
        AlarmKind::ReleaseFails | AlarmKind::ReleaseSlow | AlarmKind::ShareMissed
    )
}
