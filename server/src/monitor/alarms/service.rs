//! Selects the alarms of one service from those about its route, calls, instances and callers
//! (pure).

use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::v1::{ActionKind, Alarm, AlarmKind, GroupState, GroupStatus};
use trimtab_registry::notice::Verb;
use trimtab_registry::view::ServiceView;

use super::callers::{self, CallerFacts};
use super::{
    action, address_conflicts, instances, mass_expiry, recovered_split, requests, rollback_advice,
    rollout, route, sources,
};
use crate::monitor::service_details::ServiceDetails;
use crate::monitor::stored_state::StoredState;

/// All alarms of a service, causes before their effects.
pub(in crate::monitor) fn alarms(
    view: &ServiceView,
    groups: &[GroupStatus],
    load: &ServiceLoad,
    details: &ServiceDetails,
    callers: &CallerFacts<'_>,
) -> Vec<Alarm> {
    let service = &view.service;
    let stored = &details.stored;

    // A service without instances and callers has no failing calls, so its empty groups are no
    // reason for an alarm.
    let is_gone = view.instances.is_empty() && callers.count.callers == 0;
    let mut alarms = if is_gone {
        Vec::new()
    } else {
        let has_successes = load.groups.values().any(|load| load.requests > load.errors);
        route::alarms(view, has_successes)
    };

    // The counted calls show the shares of the route only if callers can follow the route, and
    // none of these calls is from before its last change.
    let follows_route = alarms.is_empty() && !is_gone;
    let is_settled = follows_route && details.settles_within.is_zero();

    add_uncertain_route(&mut alarms, view, stored);
    add_failing_requests(&mut alarms, view, load, details, is_settled);
    add_registration_problems(&mut alarms, details);
    if is_settled {
        alarms.extend(requests::shares(view, load));
    }
    add_lost_instances(&mut alarms, view, groups, details);

    adapt_to_rollout(&mut alarms, view, stored);
    adapt_to_failing_requests(&mut alarms, view, groups);
    if stored.has_sources {
        super::pods::adjust(&mut alarms, view, load, stored);
    }

    alarms.extend(stored.bypass_alarm.clone());
    if !is_gone {
        alarms.extend(route::failing_rules(view));
    }
    alarms.extend(callers::rejections(service, callers));
    alarms.extend(callers::late(
        service,
        callers,
        &stored.changes,
        details.now,
    ));
    alarms
}

/// Adds the alarms about a route that may be wrong, because it is from a snapshot or was guessed.
fn add_uncertain_route(alarms: &mut Vec<Alarm>, view: &ServiceView, stored: &StoredState) {
    // An outdated route can be the cause of the other alarms about the route, so it comes first.
    if let Some(reported) = &stored.reported_route {
        alarms.insert(0, route::outdated(view, reported));
    }
    if stored.is_route_guessed {
        alarms.extend(sources::guessed_route(view));
    }
}

/// Adds the alarms that follow from the reported calls.
fn add_failing_requests(
    alarms: &mut Vec<Alarm>,
    view: &ServiceView,
    load: &ServiceLoad,
    details: &ServiceDetails,
    is_settled: bool,
) {
    let is_down = alarms
        .iter()
        .any(|alarm| alarm.kind() == AlarmKind::ServiceDown);

    let findings = details.requests.evidence(view, load, is_settled).findings();
    for finding in findings {
        let alarm = requests::from_finding(&view.service, finding);
        // `ServiceDown` already says that all calls fail, and why, so it replaces `HighErrorRate`.
        if !is_down || alarm.kind() != AlarmKind::HighErrorRate {
            alarms.push(alarm);
        }
    }
}

/// Adds the alarms about delayed removals, groups that are too small, and instances that share an
/// address or an id.
fn add_registration_problems(alarms: &mut Vec<Alarm>, details: &ServiceDetails) {
    let stored = &details.stored;
    for expiry in &details.mass_expiries {
        alarms.push(mass_expiry::service_alarm(expiry, details.now));
    }
    alarms.extend(stored.too_small.iter().map(instances::too_small));
    alarms.extend(address_conflicts::alarms(&stored.conflicts, &stored.claims));
    for (id, registrations) in &details.contested_ids {
        alarms.push(instances::contested_id(id, *registrations));
    }
}

/// Adds the alarms about instances that are suspect, or were lost a short time ago.
fn add_lost_instances(
    alarms: &mut Vec<Alarm>,
    view: &ServiceView,
    groups: &[GroupStatus],
    details: &ServiceDetails,
) {
    for group in groups {
        alarms.extend(instances::suspect(view, group));
    }
    alarms.extend(instances::lost_capacity(groups, details.loss, details.now));
}

/// Corrects the other alarms of a service whose calls fail.
fn adapt_to_failing_requests(alarms: &mut Vec<Alarm>, view: &ServiceView, groups: &[GroupStatus]) {
    let Some(failing) = alarms
        .iter()
        .find(|alarm| alarm.kind() == AlarmKind::HighErrorRate)
    else {
        return;
    };

    // Just after a switch, the new release is also worse than the last calls of the old one. One
    // alarm with the advice to roll it back is enough.
    if let Some(advised) = failing.action.clone() {
        alarms.retain(|alarm| {
            alarm.kind() != AlarmKind::ReleaseHighErrorRate
                || alarm.action.as_ref() != Some(&advised)
        });
    }

    // A group without weight that gets the failing calls now must not become the route.
    let can_fail_over = groups
        .iter()
        .any(|group| group.state() == GroupState::Remote && group.ready > 0);
    for alarm in alarms {
        let switch = alarm
            .action
            .as_ref()
            .filter(|action| action.kind() == ActionKind::Switch);
        let target =
            switch.and_then(|switch| groups.iter().find(|group| group.name == switch.target));
        let Some(group) =
            target.filter(|group| group.intended_basis_points == 0 && group.errors > 0)
        else {
            continue;
        };

        let name = &group.name;
        if can_fail_over && group.state() == GroupState::Dark {
            alarm.advice = format!("The calls to {name} fail. To send them to the other region");
            alarm.action = action(Verb::Rollback, &view.service, name);
        } else {
            alarm.advice =
                format!("The calls to {name} fail, so start instances of a release that works");
            alarm.action = None;
        }
    }
}

/// Corrects advice to roll back, and lets the alarms of a rollout replace the general ones.
/// Without such alarms, adds the alarm about a recovered split, if there is one.
fn adapt_to_rollout(alarms: &mut Vec<Alarm>, view: &ServiceView, stored: &StoredState) {
    for alarm in alarms.iter_mut() {
        rollback_advice::adjust(alarm, &view.service, stored);
    }

    if let Some(rollout_alarms) = &stored.rollout_alarms {
        alarms.retain(|alarm| !rollout::is_replaced_by_rollout(alarm));
        alarms.extend_from_slice(rollout_alarms);
    } else if stored.has_recovered_split {
        alarms.extend(recovered_split::split_alarm(view));
    }
}
