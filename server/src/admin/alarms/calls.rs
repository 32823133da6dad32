//! Alarms about recent calls: releases that fail, are slow, or do not get their share (pure).

use std::collections::BTreeMap;

use trimtab_registry::name::GroupName;
use trimtab_registry::policy::WarmUp;
use trimtab_registry::route::WHOLE;
use trimtab_registry::view::ServiceView;

use crate::callers::cluster_acks::Observation;
use crate::load::canary_analysis::{failed_part, fails_less, may_be_chance, much_faster};
use crate::load::group_load::Load;
use crate::load::reports::Called;

/// A service that fails at least this part of its calls has an alarm, also without another release
/// to compare with.
const FAILED_PART_ALARM: f64 = 0.05;

/// Minimum number of failures. Fewer may have one cause, such as a broken connection.
const FAILED_ALARM: u64 = 10;

/// Smaller deviations of a share raise no alarm.
const SHARE_TOLERANCE: f64 = 0.01;

/// Recent calls of one service.
pub(in crate::admin) struct Calls<'a> {
    view: &'a ServiceView,
    groups: Vec<(&'a GroupName, &'a Load)>,
    no_instance: u64,
}

impl<'a> Calls<'a> {
    pub(in crate::admin) fn of(view: &'a ServiceView, loads: &'a BTreeMap<Called, Load>) -> Self {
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
    pub(in crate::admin) fn failures(view: &ServiceView, observation: &Observation) -> Vec<String> {
        let service = &view.service;
        let failing =
            observation.findings(service, |loads| Calls::of(view, loads).failing_groups());
        if !failing.is_empty() {
            return failing;
        }
        observation.findings(service, |loads| {
            Calls::of(view, loads)
                .failure_of_all()
                .into_iter()
                .collect()
        })
    }

    fn failing_groups(&self) -> Vec<String> {
        let service = &self.view.service;
        (self.weighted())
            .filter_map(|(group, load)| {
                let (other, other_load) = fails_less(load, self.groups.iter().copied())?;
                Some(format!(
                    "{group} fails {} of its {} calls, {other} {}. If {group} is the new release: \
                     trimtab rollback {service} {group}",
                    percent(failed_part(load)),
                    load.calls,
                    percent(failed_part(other_load)),
                ))
            })
            .collect()
    }

    /// Alarms about releases that are clearly slower than another release.
    pub(in crate::admin) fn slowness(&self) -> Vec<String> {
        let slow = self.weighted().filter_map(|(group, load)| {
            let (other, median) = much_faster(load, self.groups.iter().copied())?;
            let own = load.latencies.quantile(0.5)?;
            Some(format!(
                "{group} is slow: half of its calls take more than {own:.0?} ({other}: \
                 {median:.0?})"
            ))
        });
        slow.collect()
    }

    /// Alarms about releases whose share of the calls differs much from their weight. Valid only
    /// when all counted calls are later than the last change of the route.
    pub(in crate::admin) fn shares(&self) -> Vec<String> {
        let policy = &self.view.route.policy;
        let all: u64 = self.groups.iter().map(|(_, load)| load.calls).sum();
        // With warm-up, the share of a new group grows slowly.
        if all == 0 || policy.warm_up != WarmUp::default() {
            return Vec::new();
        }
        let shares = self.view.groups.iter().filter_map(|(group, _)| {
            let calls = self.calls_to(group);
            let intended = f64::from(self.view.route.weights.get(group)) / f64::from(WHOLE);
            let seen = calls as f64 / all as f64;
            let is_far = seen < intended / 2.0 || seen > 2.0 * intended + SHARE_TOLERANCE;
            (is_far && !may_be_chance(calls, all, intended)).then(|| {
                format!(
                    "{group} gets {} of the calls, and its share is {}: callers do not reach its \
                     instances, or use an older route",
                    percent(seen),
                    percent(intended)
                )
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

    fn failure_of_all(&self) -> Option<String> {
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
        let way_out = match self.view.route.weights.only() {
            Some(group) if has_weighted && self.no_instance == 0 => {
                format!(". If {group} is the new release: trimtab rollback {service} {group}")
            }
            _ => String::new(),
        };
        Some(format!("{how_many} to {service} fail{without}{way_out}"))
    }
}

fn percent(part: f64) -> String {
    format!("{:.1}%", part * 100.0)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use trimtab_proto::latency::Latencies;

    use super::*;
    use crate::views::fallback::testing::Catalog;

    /// The reports of some identities. An empty identity has no TLS.
    fn observed(view: &ServiceView, reports: &[(&str, &BTreeMap<Called, Load>)]) -> Observation {
        let mut observation = Observation::default();
        for (identity, loads) in reports {
            for (called, load) in *loads {
                observation.load(&view.service, called.clone(), *load);
            }
            if !identity.is_empty() && loads.values().any(|load| load.errors > 0) {
                let callers = observation.caller_loads.entry(view.service.clone());
                (callers.or_default()).insert((*identity).to_owned(), (*loads).clone());
            }
        }
        observation
    }

    fn load(calls: u64, errors: u64) -> Load {
        Load {
            calls,
            errors,
            ..Load::default()
        }
    }

    fn half_and_half(loads: [(&str, Load); 2]) -> (ServiceView, BTreeMap<Called, Load>) {
        let mut catalog = Catalog::with(&[("v41", 1), ("v44", 1)]);
        catalog.weigh(&[("v41", 5_000), ("v44", 5_000)]);
        let called =
            |name: &str| (!name.is_empty()).then(|| GroupName::parse(name).expect("valid"));
        let loads = loads.into_iter().map(|(name, load)| (called(name), load));
        (catalog.view(), loads.collect())
    }

    #[track_caller]
    fn assert_failures(loads: [(&str, Load); 2], alarms: &[&str]) {
        let (view, loads) = half_and_half(loads);
        assert_eq!(
            Calls::failures(&view, &observed(&view, &[("", &loads)])),
            alarms
        );
    }

    #[test]
    fn failing_release_is_named_with_its_numbers() {
        let alarm = "v44 fails 29.9% of its 609 calls, v41 0.0%. If v44 is the new release: \
                     trimtab rollback catalog v44";
        assert_failures([("v41", load(600, 0)), ("v44", load(609, 182))], &[alarm]);
        assert_failures([("v41", load(600, 30)), ("v44", load(609, 29))], &[]);
    }

    #[test]
    fn false_successes_neither_hide_failures_nor_blame_another_identity() {
        let (view, failing) = half_and_half([("v41", load(600, 300)), ("v44", load(600, 300))]);
        let (_, forged) = half_and_half([("v41", load(99_000, 0)), ("v44", load(99_000, 0))]);
        let reports = [("web", &failing), ("eve", &forged)];
        let alarm =
            "50.0% of the 1200 calls to catalog fail. web reported 600 of the 600 failed calls";
        assert_eq!(Calls::failures(&view, &observed(&view, &reports)), [alarm]);

        let (_, canary) = half_and_half([("v41", load(1_500, 45)), ("v44", load(1_500, 450))]);
        let (_, forged) = half_and_half([("v41", load(0, 0)), ("v44", load(100_000, 0))]);
        let reports = [("web", &canary), ("eve", &forged)];
        let alarms = Calls::failures(&view, &observed(&view, &reports));
        assert!(alarms[0].starts_with("v44 fails 30.0%"), "{alarms:?}");

        let (_, equal) = half_and_half([("v41", load(1_500, 30)), ("v44", load(1_500, 30))]);
        for (errors, source) in [(0, "Only the reports of several"), (10, "eve reported 10")] {
            let (_, forged) =
                half_and_half([("v41", load(20_000, 0)), ("v44", load(errors, errors))]);
            let reports = [("web", &equal), ("eve", &forged)];
            let alarms = Calls::failures(&view, &observed(&view, &reports));
            assert!(alarms[0].contains(source), "{alarms:?}");
        }
    }

    #[test]
    fn alarm_when_all_calls_to_a_service_fail() {
        let both = [("v41", load(600, 600)), ("v44", load(600, 600))];
        assert_failures(both, &["all 1200 calls to catalog fail"]);
        let alarm = "all 600 calls to catalog fail; 600 found no instance that callers reach";
        assert_failures([("v41", load(0, 0)), ("", load(600, 600))], &[alarm]);
        let alarm = "30.0% of the 1200 calls to catalog fail";
        assert_failures([("v41", load(600, 180)), ("v44", load(600, 180))], &[alarm]);
        assert_failures([("v41", load(9, 9)), ("v44", load(0, 0))], &[]);
        assert_failures([("v41", load(600, 24)), ("v44", load(600, 24))], &[]);
    }

    #[test]
    fn failed_calls_from_before_a_rollback_give_no_alarm() {
        let view = Catalog::with(&[("v41", 1), ("v44", 1)]).view();
        let called = |name: &str| Some(GroupName::parse(name).expect("valid"));
        let loads = [
            (called("v41"), load(600, 0)),
            (called("v44"), load(600, 180)),
        ]
        .into();
        assert_eq!(
            Calls::failures(&view, &observed(&view, &[("", &loads)])),
            [""; 0]
        );
    }

    #[test]
    fn release_that_fails_after_a_switch_names_the_way_back() {
        let view = Catalog::with(&[("v44", 1)]).view();
        let group = GroupName::parse("v44").expect("valid");
        let loads = [(Some(group), load(600, 60))].into();
        let alarm = "10.0% of the 600 calls to catalog fail. If v44 is the new release: trimtab \
                     rollback catalog v44";
        assert_eq!(
            Calls::failures(&view, &observed(&view, &[("", &loads)])),
            [alarm]
        );
    }

    #[test]
    fn release_that_callers_do_not_reach_misses_its_share() {
        let (view, loads) = half_and_half([("v41", load(600, 0)), ("v44", load(0, 0))]);
        let alarms = Calls::of(&view, &loads).shares();
        let alarm = "v44 gets 0.0% of the calls, and its share is 50.0%: callers do not reach its \
                     instances, or use an older route";
        assert_eq!(alarms, [alarm]);
        let (view, loads) = half_and_half([("v41", load(330, 0)), ("v44", load(270, 0))]);
        assert_eq!(Calls::of(&view, &loads).shares(), [""; 0]);
    }

    #[test]
    fn slow_release_is_compared_with_the_fastest() {
        let took = |millis| {
            let mut latencies = Latencies::default();
            (0..100).for_each(|_| latencies.count(Duration::from_millis(millis)));
            Load {
                latencies,
                ..load(100, 0)
            }
        };
        let (view, loads) = half_and_half([("v41", took(2)), ("v44", took(100))]);
        let alarms = Calls::of(&view, &loads).slowness();
        assert_eq!(alarms.len(), 1);
        assert!(alarms[0].starts_with("v44 is slow: half of its calls take more than "));
    }
}
