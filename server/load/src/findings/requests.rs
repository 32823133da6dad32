//! One window of traffic, and the releases to evaluate in it.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_registry::group::GroupState;
use trimtab_registry::name::GroupName;
use trimtab_registry::rule::Condition;
use trimtab_registry::view::ServiceView;

use super::remainders::Remainders;
use crate::load::{Load, TargetGroup};
use crate::outliers::{Outlier, excusable};
use crate::rate::{Fault, Rate};
use crate::recent_history::BeforeSwitch;
use crate::service_load::ServiceLoad;
use crate::service_rates::ServiceRates;

/// Which releases to evaluate, and what to compare them with.
#[derive(Debug)]
pub(super) struct Scope {
    pub(super) evaluated: Vec<GroupName>,
    /// Releases to compare with, or `None` for every release that received traffic.
    pub(super) compared_with: Option<Vec<GroupName>>,
    pub(super) outliers: Vec<Outlier>,
    /// The outliers whose faults don't count against their release, because it only has a few.
    pub(super) excused: Vec<Outlier>,
}

/// One window of a service's traffic, with the context needed to check it.
#[derive(Clone, Copy)]
pub(super) struct RequestWindow<'a> {
    pub(super) view: &'a ServiceView,
    pub(super) scope: &'a Scope,
    pub(super) service: &'a ServiceLoad,
    /// The traffic to evaluate, either from all callers or from a single identity.
    pub(super) loads: &'a BTreeMap<TargetGroup, Load>,
    pub(super) length: Duration,
    /// Whether this is a 1, 3 or 10 minute window, rather than the last 10 seconds.
    pub(super) is_long: bool,
    /// Whether the window lies entirely after the last route change.
    pub(super) is_settled: bool,
    pub(super) before_switch: Option<&'a BeforeSwitch>,
}

impl Scope {
    pub(super) fn new(
        view: &ServiceView,
        evaluated: Vec<GroupName>,
        compared_with: Option<Vec<GroupName>>,
        outliers: Vec<Outlier>,
    ) -> Self {
        let is_excused = |Outlier { group, .. }: &&Outlier| {
            let faulty = outliers.iter().filter(|other| other.group == *group);
            let all = view.instances.iter().filter(|other| other.group() == group);
            faulty.count() <= excusable(all.count())
        };
        Self {
            evaluated,
            compared_with,
            excused: outliers.iter().filter(is_excused).cloned().collect(),
            outliers,
        }
    }

    /// Selects the groups that currently receive traffic by weight, by rule or by name.
    ///
    /// A window may also contain traffic to other groups, but only from before a route change.
    pub(super) fn in_use(view: &ServiceView, recent: &ServiceLoad, outliers: Vec<Outlier>) -> Self {
        let in_use = view.groups.iter().filter(|(group, state)| {
            let by_name = recent.routed_by_name.get(&Some(group.clone()));
            let has_direct_requests = by_name.is_some_and(|load| load.requests > 0);
            is_in_route(view, group) || (has_direct_requests && *state != GroupState::RolledBack)
        });
        let evaluated = in_use.map(|(group, _)| group.clone()).collect();
        Self::new(view, evaluated, None, outliers)
    }
}

impl<'a> RequestWindow<'a> {
    fn groups(&self) -> impl Iterator<Item = (&'a GroupName, &'a Load)> + Clone + use<'a> {
        self.loads
            .iter()
            .filter_map(|(target, load)| Some((target.as_ref()?, load)))
    }

    pub(super) fn evaluated_releases(
        &self,
    ) -> impl Iterator<Item = (&'a GroupName, &'a Load)> + use<'a> {
        let scope = self.scope;
        self.groups()
            .filter(|(group, _)| scope.evaluated.contains(group))
    }

    /// Returns the releases to compare `group` with.
    pub(super) fn other_releases(
        &self,
        group: &GroupName,
    ) -> impl Iterator<Item = (&'a GroupName, &'a Load)> {
        let compared_with = self.scope.compared_with.as_ref();
        self.groups().filter(move |(other, _)| {
            *other != group && compared_with.is_none_or(|groups| groups.contains(other))
        })
    }

    /// Returns the releases' fault rates without their excused outliers.
    pub(super) fn remainders(&self, fault: Fault) -> Remainders<'a> {
        Remainders::new(self.service, fault, &self.scope.excused)
    }

    pub(super) fn load_for(&self, group: &GroupName) -> Load {
        self.loads
            .get(&Some(group.clone()))
            .copied()
            .unwrap_or_default()
    }

    /// Returns the pre-switch traffic, if `group` now has 100% of the weight.
    pub(super) fn before_switch_to(&self, group: &GroupName) -> Option<&'a BeforeSwitch> {
        let has_all_weight = self.view.route.weights.only() == Some(group);
        if has_all_weight {
            self.before_switch
        } else {
            None
        }
    }

    /// Returns `false` if `group` has no weight and is the target of a path prefix rule.
    ///
    /// Statuses and latencies vary by path, so such a group isn't comparable with the others.
    pub(super) fn serves_all_paths(&self, group: &GroupName) -> bool {
        let route = &self.view.route;
        route.weights.get(group) > 0
            || !route.rules.iter().any(|rule| {
                rule.group == *group && matches!(rule.condition, Condition::PathPrefix(_))
            })
    }

    /// Returns the groups in the route that received traffic.
    pub(super) fn routed_groups(&self) -> impl Iterator<Item = (&'a GroupName, &'a Load)> {
        self.groups()
            .filter(|(group, load)| is_in_route(self.view, group) && load.requests > 0)
    }

    pub(super) fn service_rates(&self) -> ServiceRates {
        let no_instance = self.loads.get(&None).map_or(0, |load| load.requests);

        // Count only the groups in the route, since traffic to other groups predates a rollback. If
        // no group in the route received traffic, count all groups.
        let mut groups: Vec<_> = self.routed_groups().collect();
        if groups.is_empty() {
            groups.extend(self.groups());
        }
        ServiceRates::new(groups.into_iter().map(|(_, load)| load), no_instance)
    }
}

fn is_in_route(view: &ServiceView, group: &GroupName) -> bool {
    view.route.weights.get(group) > 0 || view.route.rules.targets(group)
}

/// Returns the rate of client errors and redirects among requests that didn't fail.
pub(super) fn client_fault_rate(load: &Load) -> Rate {
    Rate {
        requests: load.successes().saturating_add(load.client_faults()),
        faults: load.client_faults(),
    }
}
