//! Alarms about recent calls: releases that fail, are slow, or do not get their share (pure).

use std::collections::BTreeMap;

use trimtab_proto::v1::alarm::Action;
use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::name::GroupName;
use trimtab_registry::policy::WarmUp;
use trimtab_registry::route::WHOLE;
use trimtab_registry::view::ServiceView;

use super::{alarm, group_ref};
use crate::load::canary_analysis::{failed_part, fails_less, may_be_chance, much_faster};
use crate::load::cluster_load::ServiceLoad;
use crate::load::group_load::{Called, Load};

/// A service that fails at least this part of its calls has an alarm, also without another release
/// to compare with.
const FAILED_PART_ALARM: f64 = 0.05;

/// Minimum number of failures. Fewer may have one cause, such as a broken connection.
const FAILED_ALARM: u64 = 10;

/// Smaller deviations of a share raise no alarm.
const SHARE_TOLERANCE: f64 = 0.01;

/// Recent calls of one service.
pub(super) struct Calls<'a> {
    view: &'a ServiceView,
    groups: Vec<(&'a GroupName, &'a Load)>,
    no_instance: u64,
}

impl<'a> Calls<'a> {
    pub(super) fn of(view: &'a ServiceView, loads: &'a BTreeMap<Called, Load>) -> Self {
        let groups = loads.iter();
        let groups = groups.filter_map(|(called, load)| Some((called.as_ref()?, load)));
        Calls {
            view,
            groups: groups.collect(),
            no_instance: loads.get(&None).map_or(0, |load| load.calls),
        }
    }

    /// Alarms about releases that clearly fail more calls than another release. If there are none:
    /// an alarm if the whole service fails.
    pub(super) fn failures(view: &ServiceView, load: &ServiceLoad) -> Vec<Alarm> {
        let findings = |check: fn(&Calls<'_>) -> Vec<Alarm>| {
            let (mut alarms, source) = load.findings(|loads| check(&Calls::of(view, loads)));
            for alarm in &mut alarms {
                alarm
                    .message
                    .extend(source.iter().flat_map(|source| [". ", source]));
            }
            alarms
        };
        let failing = findings(|calls| calls.failing_groups());
        if !failing.is_empty() {
            return failing;
        }
        findings(|calls| Vec::from_iter(calls.failure_of_all()))
    }

    fn failing_groups(&self) -> Vec<Alarm> {
        (self.weighted())
            .filter_map(|(group, load)| {
                let (other, other_load) = fails_less(load, self.groups.iter().copied())?;
                let message = format!(
                    "{group} fails {} of its {} calls, {other} {}",
                    percent(failed_part(load)),
                    load.calls,
                    percent(failed_part(other_load)),
                );
                Some(self.with_rollback(group, alarm(AlarmKind::ReleaseFails, message)))
            })
            .collect()
    }

    /// Alarms about releases that are clearly slower than another release.
    pub(super) fn slowness(&self) -> Vec<Alarm> {
        let slow = self.weighted().filter_map(|(group, load)| {
            let (other, median) = much_faster(load, self.groups.iter().copied())?;
            let own = load.latencies.quantile(0.5)?;
            let message = format!("{group} is slow: half of its calls take more than {own:.0?} ({other}: {median:.0?})");
Some(Alarm { group: group.to_string(), ..alarm(AlarmKind::ReleaseSlow, message) })
        });
        slow.collect()
    }

    /// Alarms about releases whose share of the calls differs much from their weight. Valid only
    /// when all counted calls are later than the last change of the route.
    pub(super) fn shares(&self) -> Vec<Alarm> {
        let policy = &self.view.route.policy;
        let all: u64 = self.groups.iter().map(|(_, load)| load.calls).sum();
        // With warm-up, the share of a new group grows slowly.
        if all == 0 || policy.warm_up != WarmUp::default() {
            return Vec::new();
        }
        let shares =
            self.view.groups.iter().filter_map(|(group, _)| {
                let calls = self.calls_to(group);
                let intended = f64::from(self.view.route.weights.get(group)) / f64::from(WHOLE);
                let seen = calls as f64 / all as f64;
                let is_far = seen < intended / 2.0 || seen > 2.0 * intended + SHARE_TOLERANCE;
                (is_far && !may_be_chance(calls, all, intended)).then(|| {
                let message = format!(
                    "{group} gets {} of the calls, and its share is {}: callers do not reach its \
                     instances, or use an older route",
                    percent(seen),
                    percent(intended)
                );
Alarm { group: group.to_string(), ..alarm(AlarmKind::ShareMissed, message) }
            })
            });
        shares.collect()
    }

    fn weighted(&self) -> impl Iterator<Item = (&'a GroupName, &'a Load)> {
        let weights = &self.view.route.weights;
        let groups = self.groups.iter().copied();
        groups.filter(|(group, _)| weights.get(group) > 0)
    }

    fn calls_to(&self, group: &GroupName) -> u64 {
        let mut loads = self.groups.iter();
        let load = loads.find(|(name, _)| *name == group);
        load.map_or(0, |(_, load)| load.calls)
    }

    fn failure_of_all(&self) -> Option<Alarm> {
        let weighted = self.weighted().map(|(_, load)| load);
        let weighted: Vec<&Load> = weighted.filter(|load| load.calls > 0).collect();
        let has_weighted = !weighted.is_empty();
        // Calls to a group without weight are from before a rollback, unless there are no others.
        let loads: Vec<&Load> = if has_weighted {
            weighted
        } else {
            self.groups.iter().map(|(_, load)| *load).collect()
        };
        let sum = |of: fn(&Load) -> u64| -> u64 { loads.iter().map(|load| of(load)).sum() };
        let load = Load {
            calls: sum(|load| load.calls) + self.no_instance,
            errors: sum(|load| load.errors) + self.no_instance,
            ..Load::default()
        };
        let part = failed_part(&load);
        if load.errors < FAILED_ALARM || part < FAILED_PART_ALARM {
            return None;
        }
        let how_many = if load.errors == load.calls {
            format!("all {} calls", load.calls)
        } else {
            format!("{} of the {} calls", percent(part), load.calls)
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
        Some(match self.view.route.weights.only() {
            Some(group) if has_weighted && self.no_instance == 0 => {
                self.with_rollback(group, raised)
            }
            _ => raised,
        })
    }

    /// Names the group that fails, and proposes its rollback.
    fn with_rollback(&self, group: &GroupName, alarm: Alarm) -> Alarm {
        Alarm {
            group: group.to_string(),
            advice: format!("If {group} is the new release"),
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
