//! Alarms about a live rollout (pure).

use std::time::Duration;

use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Canary, Rollout, SAFE_SHARE_MAX};
use trimtab_registry::service::Service;
use trimtab_registry::timestamp::Timestamp;
use trimtab_rollout::stored_checkpoint;

use super::alarm;
use super::deploy_advice::deferred;
use crate::convert;

/// Extra time added to the check timeout, so that a deploy job can start the check and report the
/// result.
const CHECK_GRACE: Duration = Duration::from_secs(5);

/// Returns a live rollout's alarms for one of its services.
pub(in crate::monitor) fn alarms(
    rollout: &Rollout,
    service: &Service,
    now: Timestamp,
) -> Vec<Alarm> {
    let Some(canary) = rollout.canary(service.name()) else {
        return Vec::new();
    };

    let mut alarms = Vec::new();
    alarms.extend(held_alarm(rollout, canary));
    alarms.extend(check_overdue_alarm(rollout, canary, now));
    alarms.extend(control_capacity_alarm(rollout, service, canary));
    alarms
}

fn held_alarm(rollout: &Rollout, canary: &Canary) -> Option<Alarm> {
    if !rollout.is_held() {
        return None;
    }

    let Canary { service, group, .. } = canary;
    let share = percent(rollout.share());
    let message = format!("the {} of {group} is held at {share}%", rollout.noun());
    let held = Alarm {
        group: group.to_string(),
        since: Some(convert::timestamp(rollout.changed_at)),
        ..alarm(AlarmKind::RolloutHeld, message)
    };
    Some(deferred(held, service))
}

fn check_overdue_alarm(rollout: &Rollout, canary: &Canary, now: Timestamp) -> Option<Alarm> {
    let seconds = rollout.plan.check_timeout_seconds;
    let timeout = Duration::from_secs(seconds.into()) + CHECK_GRACE;
    let deadline = rollout.changed_at.saturating_add(timeout);
    if !rollout.awaits_check() || now <= deadline {
        return None;
    }

    let Canary { service, group, .. } = canary;
    let message = format!(
        "the rollout of {group} has been waiting over {seconds} s for its deploy job's check"
    );
    let overdue = Alarm {
        group: group.to_string(),
        since: Some(convert::timestamp(deadline)),
        ..alarm(AlarmKind::CheckOverdue, message)
    };
    Some(deferred(overdue, service))
}

/// Returns an alarm if the control has too few instances for a rollback.
fn control_capacity_alarm(rollout: &Rollout, service: &Service, canary: &Canary) -> Option<Alarm> {
    // Once the canary has all the traffic, it's normal for the idle control to scale down.
    if rollout.has_all_traffic() {
        return None;
    }

    let group = &canary.group;
    if service.check_control_running(canary).is_err() {
        let control = canary.control_names();
        let message = format!(
            "the rollout of {group} cannot advance because {control} has no ready instances"
        );
        return Some(deferred(
            alarm(AlarmKind::TooFewInstances, message),
            &canary.service,
        ));
    }

    // A bake doesn't need the control at full size, and on a fixed fleet, every healthy deploy
    // shrinks it. Another alarm fires if it's too small for its own share.
    if rollout.is_bake() {
        return None;
    }

    let Err(finding) = service.check_control(canary) else {
        return None;
    };
    let limit = percent(SAFE_SHARE_MAX);
    Some(Alarm {
        advice: format!(
            "Keep {} at full size, or the rollout of {group} cannot advance beyond {limit}%. To \
             replace machines one by one, see docs/guides/fixed-fleet.md",
            canary.control_names()
        ),
        ..alarm(AlarmKind::TooFewInstances, finding.message())
    })
}

/// Returns an alarm if the metrics scraped during analysis show traffic bypassing the weights.
pub(in crate::monitor) fn bypass_alarm(rollout: &Rollout, service: &Service) -> Option<Alarm> {
    let index = rollout
        .canaries
        .iter()
        .position(|canary| canary.service == *service.name())?;
    let stored = stored_checkpoint(rollout).services.into_iter().nth(index)?;
    if stored.bypass.is_empty() {
        return None;
    }

    Some(Alarm {
        group: stored.bypassed_group,
        advice: "A rollback won't affect callers that bypass the weights. If this is intentional, \
             start rollouts with --allow-bypass"
            .to_owned(),
        ..alarm(AlarmKind::WeightsBypassed, stored.bypass)
    })
}

/// Returns `true` if a live rollout's own analysis makes `alarm` redundant.
///
/// `release_high_error_rate` and `release_high_latency` are never redundant. The rollout may be
/// unable to act on the problem, and it needs several minutes to fail a slow canary.
pub(super) fn is_replaced_by_rollout(alarm: &Alarm) -> bool {
    alarm.kind() == AlarmKind::TrafficSplitMismatch
}
