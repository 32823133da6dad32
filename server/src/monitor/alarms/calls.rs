//! Alarms about recent calls: releases that fail, are slow, or do not get their share (pure).

use std::collections::BTreeMap;

use trimtab_load::load::{Called, Load};
use trimtab_load::outliers::Diagnosis;
use trimtab_load::rate::{
    FAILED_MIN, Fault, Rate, may_be_chance, misses_share, much_faster, slow_estimate,
};
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::Table;
use trimtab_proto::v1::alarm::Action;
use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::group::GroupState;
use trimtab_registry::instance::Status;
use trimtab_registry::name::GroupName;
use trimtab_registry::route::WHOLE;
use trimtab_registry::rule::Condition;
use trimtab_registry::view::ServiceView;

use super::{alarm, group_ref, outliers};

/// A service that fails at least this part of its calls has an alarm, also without another release
/// to compare with.
const FAILED_PART_ALARM: f64 = 0.05;

/// Failures above this part of the calls are never normal for a service.
const FAILED_PART_NORMAL_MAX: f64 = 0.5;

/// Smaller deviations of a share raise no alarm.
const SHARE_TOLERANCE: f64 = 0.01;

/// Recent calls of one service.
pub(super) struct Calls<'a> {
    view: &'a ServiceView,
    groups: Vec<(&'a GroupName, &'a Load)>,
    by_name: &'a BTreeMap<Called, Load>,
    tables: &'a BTreeMap<Called, Table>,
    no_instance: u64,
}

impl<'a> Calls<'a> {
    /// `loads` are those of all callers of `service`, or of one identity.
    pub(super) fn of(
        view: &'a ServiceView,
        service: &'a ServiceLoad,
        loads: &'a BTreeMap<Called, Load>,
    ) -> Self {
        let groups = loads.iter();
        let groups = groups.filter_map(|(called, load)| Some((called.as_ref()?, load)));
        Calls {
            view,
            groups: groups.collect(),
            by_name: &service.by_name,
            tables: &service.tables,
            no_instance: loads.get(&None).map_or(0, |load| load.calls),
        }
    }

    /// Alarms about outliers, about releases that are clearly worse than another release without
    /// them, and about a service that fails many of its calls. The last one does not depend on the
    /// others, so that more harm never gives a less severe alarm.
    pub(super) fn failures(view: &ServiceView, load: &ServiceLoad) -> Vec<Alarm> {
        let findings = |fault, check: &dyn Fn(&Calls<'_>) -> Vec<Alarm>| {
            let check = |loads: &_| check(&Calls::of(view, load, loads));
            load.findings(fault, check, |alarm| &mut alarm.message)
        };
        let mut alarms: Vec<Alarm> = Vec::new();
        for fault in Fault::ALL {
            let diagnosis = Diagnosis::of(view, load, fault);
            let mut worse = findings(fault, &|calls| calls.worse_groups(&diagnosis));
            worse.retain(|new| alarms.iter().all(|known| known.group != new.group));
            alarms.extend(worse);
        }
        alarms.extend(outliers::alarms(view, load));
        let is_explained = !alarms.is_empty();
        alarms.extend(findings(Fault::Failure, &|calls| {
            Vec::from_iter(calls.failure_of_all(load.earlier, is_explained))
        }));
        alarms
    }

    fn worse_groups(&self, diagnosis: &Diagnosis<'_>) -> Vec<Alarm> {
        let is_compared = |(group, _): &(&GroupName, &Load)| {
            diagnosis.fault == Fault::Failure || self.serves_all_paths(group)
        };
        let worse = self
            .in_use()
            .filter(is_compared)
            .filter_map(|(group, load)| {
                let rate = diagnosis.rate(group, load);
                let others = self.groups.iter().copied().filter(is_compared);
                let (other, lower) = diagnosis.clearly_better((group, load), others)?;
                let mut message = format!(
                    "{group} {} {} of its {} calls, {other} {}",
                    diagnosis.fault.verb(),
                    rate.percent(),
                    rate.calls,
                    lower.percent(),
                );
                // Such a group has an alarm of its own.
                if load.unreachable > 0 && !self.has_ready_instance(group) {
                    return None;
                }
                if diagnosis.fault == Fault::Failure && load.unreachable > 0 {
                    message += &format!("; {} found it unreachable", load.unreachable);
                }
                let table = self.tables.get(&Some(group.clone()));
                if table.is_some_and(|table| {
                    table.is_of_one_set(|status| diagnosis.fault.includes(status))
                }) {
                    // Any visitor can ask for a missing page. Failures are always shown.
                    if diagnosis.fault != Fault::Failure {
                        return None;
                    }
                    message += ". One sticky user can be the cause";
                }
                Some(self.with_rollback(group, alarm(AlarmKind::ReleaseFails, message)))
            });
        worse.collect()
    }

    fn has_ready_instance(&self, group: &GroupName) -> bool {
        let mut instances = self.view.instances.iter();
        instances.any(|instance| instance.group() == group && instance.status() == Status::Ready)
    }

    /// Alarms about releases that are clearly slower than another release.
    pub(super) fn slowness(&self) -> Vec<Alarm> {
        let compared = self
            .in_use()
            .filter(|(group, _)| self.serves_all_paths(group));
        let slow = compared.filter_map(|(group, load)| {
            let message = self
                .slow_by_latencies(group, load)
                .or_else(|| self.slow_by_estimate(group, load))?;
            Some(Alarm {
                group: group.to_string(),
                ..alarm(AlarmKind::ReleaseSlow, message)
            })
        });
        slow.collect()
    }

    fn slow_by_latencies(&self, group: &GroupName, load: &Load) -> Option<String> {
        let others = self
            .groups
            .iter()
            .copied()
            .filter(|(other, _)| self.serves_all_paths(other));
        let (other, median) = much_faster(load, others)?;
        let own = load.latencies.quantile(0.5)?;
        Some(format!(
            "{group} is slow: half of its calls take more than {own:.0?} ({other}: {median:.0?})"
        ))
    }

    /// Only for the newest release. An older one keeps its open streams when its share falls.
    fn slow_by_estimate(&self, group: &GroupName, load: &Load) -> Option<String> {
        self.view
            .route
            .bucket_order
            .first()
            .filter(|newest| *newest == group)?;
        self.groups.iter().find_map(|(other, usual)| {
            let own = slow_estimate(load, usual)?;
            Some(format!(
                "{group} is slow, or has many open streams: by the calls in flight, a call takes \
                 about {own:.1?}. That is over 10 times as long as with {other}"
            ))
        })
    }

    /// Alarms about releases whose share of the calls differs much from their weight. Valid only
    /// when all counted calls are later than the last change of the route.
    pub(super) fn shares(view: &ServiceView, load: &ServiceLoad) -> Vec<Alarm> {
        let groups = load.groups.keys().filter(|called| called.is_some());
        let all = groups.map(|called| load.by_weight(called, Load::independent_calls));
        let all = all.fold(0, u64::saturating_add);
        if all == 0 {
            return Vec::new();
        }
        let shares = view.groups.iter().filter_map(|(group, _)| {
            let calls = load.by_weight(&Some(group.clone()), Load::independent_calls);
            let intended = f64::from(view.route.weights.get(group)) / f64::from(WHOLE);
            let seen = calls as f64 / all as f64;
            let has_too_many =
                seen > 2.0 * intended + SHARE_TOLERANCE && !may_be_chance(calls, all, intended);
            if !has_too_many && !misses_share(calls, all, intended) {
                return None;
            }
            let message = format!(
                "{group} gets {} of the calls, and its share is {}: callers do not reach its \
                 instances, or use an older route",
                percent(seen),
                percent(intended)
            );
            Some(Alarm {
                group: group.to_string(),
                ..alarm(AlarmKind::ShareMissed, message)
            })
        });
        shares.collect()
    }

    /// The groups that get calls: by weight, by a rule or by their name. The calls of any other
    /// group are from before a change of the route.
    fn in_use(&self) -> impl Iterator<Item = (&'a GroupName, &'a Load)> {
        self.groups.iter().copied().filter(|(group, _)| {
            let is_named = self
                .by_name
                .get(&Some((*group).clone()))
                .is_some_and(|load| load.calls > 0);
            let is_rolled_back = || {
                self.view
                    .groups
                    .iter()
                    .any(|(name, state)| name == *group && *state == GroupState::RolledBack)
            };
            self.is_in_route(group) || is_named && !is_rolled_back()
        })
    }

    fn is_in_route(&self, group: &GroupName) -> bool {
        let route = &self.view.route;
        route.weights.get(group) > 0 || route.rules.iter().any(|rule| rule.group == *group)
    }

    /// Statuses and latencies differ between paths. So those of a group for one path are not
    /// compared.
    fn serves_all_paths(&self, group: &GroupName) -> bool {
        let mut rules = self.view.route.rules.iter();
        self.view.route.weights.get(group) > 0
            || !rules.any(|rule| {
                rule.group == *group && matches!(rule.condition, Condition::PathPrefix(_))
            })
    }

    /// `earlier` has the failures of the service before the window. If another alarm has
    /// `explained` the failures, the advice is left to that one.
    fn failure_of_all(&self, earlier: Rate, is_explained: bool) -> Option<Alarm> {
        let weighted: Vec<_> = self
            .in_use()
            .filter(|(group, load)| self.is_in_route(group) && load.calls > 0)
            .collect();
        let has_weighted = !weighted.is_empty();
        // Calls to a group without weight are from before a rollback, unless there are no others.
        let groups = if has_weighted {
            &weighted
        } else {
            &self.groups
        };
        let mut all = Rate {
            calls: self.no_instance,
            faults: self.no_instance,
        };
        let mut certain = all;
        for (_, load) in groups {
            // A call that found its group unreachable went to another group, or found no instance.
            let requests = Rate::of_requests(load);
            all = all.merge(requests);
            let faults = requests.faults.saturating_sub(load.ambiguous_errors);
            certain = certain.merge(Rate { faults, ..requests });
        }
        let is_much = |rate: Rate| rate.faults >= FAILED_MIN && rate.part() >= FAILED_PART_ALARM;
        let is_unusual = all.part() > FAILED_PART_NORMAL_MAX || all.is_clearly_above(earlier);
        if !(is_much(certain) || is_much(all) && is_unusual) {
            return None;
        }
        let how_many = if all.faults == all.calls {
            format!("all {} calls", all.calls)
        } else {
            format!("{} of the {} calls", all.percent(), all.calls)
        };
        let without = match self.no_instance {
            0 => String::new(),
            calls => format!("; {calls} found no instance that callers reach"),
        };
        let service = &self.view.service;
        let raised = alarm(
            AlarmKind::CallsFail,
            format!("{how_many} to {service} fail{without}"),
        );
        Some(match weighted[..] {
            _ if is_explained => raised,
            [(group, _)] if self.no_instance == 0 && self.view.route.weights.only().is_some() => {
                self.with_rollback(group, raised)
            }
            _ => raised,
        })
    }

    /// Names the group that fails, and proposes its rollback. `rollout::correct_advice` removes
    /// that where the registry knows better.
    fn with_rollback(&self, group: &GroupName, alarm: Alarm) -> Alarm {
        Alarm {
            group: group.to_string(),
            advice: format!("If {group} is the cause"),
            action: Some(Action::Rollback(group_ref(&self.view.service, group))),
            ..alarm
        }
    }
}

fn percent(part: f64) -> String {
    format!("{:.1}%", part * 100.0)
}

#[cfg(test)]
mod tests;
