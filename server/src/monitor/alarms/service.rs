//! Selects the alarms of one service from those about its route, calls, instances and callers
//! (pure).

use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::v1::{Alarm, AlarmKind, GroupStatus};
use trimtab_registry::view::ServiceView;

use super::callers::{self, CallerFacts};
use super::{
    address_conflicts, calls, instances, mass_expiry, recovered_split, rollback_advice, rollout,
    route, sources,
};
use crate::monitor::service_details::ServiceDetails;

/// All alarms of a service, causes before their effects.
pub(in crate::monitor) fn alarms(
    view: &ServiceView,
    groups: &[GroupStatus],
    load: &ServiceLoad,
    details: &ServiceDetails,
    callers: &CallerFacts<'_>,
) -> Vec<Alarm> {
    let stored = &details.stored;
    let now_ms = details.now_ms;

    // Without callers there are no failing calls.
    let is_gone = view.instances.is_empty() && callers.count.callers == 0;
    let mut alarms = if is_gone {
        Vec::new()
    } else {
        let has_successes = load.groups.values().any(|load| load.calls > load.errors);
        route::alarms(view, has_successes)
    };
    let follows_route = alarms.is_empty() && !is_gone;
    if let Some(reported) = &stored.reported_route {
        alarms.insert(0, route::outdated(view, reported));
    }
    if stored.is_route_guessed {
        alarms.extend(sources::guessed_route(view));
    }

    // `ServiceDown` already says that all calls fail, and why, so it replaces `CallsFail`.
    let is_down = alarms
        .iter()
        .any(|alarm| alarm.kind() == AlarmKind::ServiceDown);
    let is_settled = follows_route && details.settles_within.is_zero();
    let findings = details.calls.evidence(view, load, is_settled).findings();
    let of_calls = findings
        .into_iter()
        .map(|finding| calls::from_finding(&view.service, finding));
    alarms.extend(of_calls.filter(|alarm| !is_down || alarm.kind() != AlarmKind::CallsFail));

    let mass_expiries = details.mass_expiries.iter();
    alarms.extend(mass_expiries.map(|expiry| mass_expiry::service_alarm(expiry, now_ms)));
    alarms.extend(stored.too_small.iter().map(instances::too_small));
    alarms.extend(address_conflicts::alarms(&stored.conflicts, &stored.claims));
    let contested = details.contested_ids.iter();
    alarms.extend(contested.map(|(id, registrations)| instances::contested_id(id, *registrations)));

    // Soon after a change of the route, the counted calls do not show the current shares yet.
    if is_settled {
        alarms.extend(calls::shares(view, load));
    }
    alarms.extend(
        groups
            .iter()
            .filter_map(|group| instances::suspect(view, group)),
    );
    alarms.extend(instances::lost_capacity(groups, details.loss, now_ms));

    for alarm in &mut alarms {
        rollback_advice::correct(alarm, &view.service, stored);
    }

    if let Some(of_rollout) = &stored.rollout_alarms {
        alarms.retain(|alarm| !rollout::is_replaced_by_rollout(alarm));
        alarms.extend_from_slice(of_rollout);
    } else if stored.has_recovered_split {
        alarms.extend(recovered_split::split_alarm(view));
    }

    if stored.has_sources {
        super::pods::adjust(&mut alarms, view, load, stored);
    }
    alarms.extend(stored.bypass_alarm.clone());

    if !is_gone {
        alarms.extend(route::failing_rules(view));
    }
    alarms.extend(callers::rejections(&view.service, callers));
    alarms.extend(callers::late(
        &view.service,
        callers,
        &stored.changes,
        now_ms,
    ));
    alarms
}
