//! Decides which clusters get a call: by rules, by its bucket, or by the weights (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use trimtab_registry::destination::Level;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::route::{Route, WHOLE};
use trimtab_registry::rule::Condition;
use trimtab_registry::view::ServiceView;

use super::names::{self, RoutedBy, Transport};
use crate::callers::views::fallback::Coverage;

/// Clusters and their weights, sorted by name. The weights are above 0 and their sum is a `u32`,
/// because clients reject others.
pub type Split = Vec<(String, u32)>;

/// The transports of the instances of each group, each with its share of the group's calls.
pub type Shares<'a> = BTreeMap<&'a GroupName, Vec<(Transport<'a>, u64)>>;

/// The content of the route of a service. The first of rules, buckets and weights that matches a
/// call decides.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Routing {
    /// The rules that apply now, in order.
    pub rules: Vec<(Condition, Split)>,
    /// Ranges of the header `trimtab-bucket`. Empty if one group gets all calls.
    pub buckets: Vec<(Range<u32>, Split)>,
    pub weights: Split,
    /// The name `GROUP.SERVICE` of each group, for an Envoy that serves these names.
    pub group_names: Vec<(ServiceName, Split)>,
    /// Clusters that get no calls yet. The route names them so that the client subscribes to them.
    pub announced: Split,
    pub details: Details,
    /// The names of all clusters that the route mentions, including the announced ones.
    clusters: BTreeSet<String>,
}

/// What an Envoy reports besides the status and the latency of each call. Details cost it much CPU
/// time, so it reports them only while they are needed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Details {
    None,
    /// The method, the set of sticky users, the instance and the size.
    Methods,
    /// The same as `Methods`, and also samples of the responses.
    Samples {
        canary: GroupName,
    },
}

impl Details {
    /// Chooses the details for a service. `has_alarm` says that calls to the service fail, in which
    /// case `trimtab status` should name their methods.
    pub(super) fn new(view: &ServiceView, has_alarm: bool) -> Details {
        let is_split = view.effective_route().weights.only().is_none();
        match view.canary.clone() {
            Some(canary) if is_split => Details::Samples { canary },
            None if !is_split && !has_alarm => Details::None,
            _ => Details::Methods,
        }
    }
}

impl Routing {
    pub(super) fn new(
        view: &ServiceView,
        coverage: &Coverage<'_>,
        shares: &Shares<'_>,
        has_group_names: bool,
        details: Details,
    ) -> Routing {
        let route = view.effective_route();
        let split = |groups: &[(&GroupName, u32)], routed_by| {
            let mut clusters = Vec::new();
            for &(group, weight) in groups {
                for &(transport, share) in shares.get(group).into_iter().flatten() {
                    let name = names::cluster(&view.service, group, transport, routed_by);
                    clusters.push((name, u64::from(weight) * share));
                }
            }
            fit(clusters)
        };

        let by_name = |group: &GroupName| split(&[(group, 1)], RoutedBy::Name);

        let rules = route
            .rules
            .iter()
            .filter(|rule| !rule.fallback || is_ready(coverage, &rule.group))
            .map(|rule| (rule.condition.clone(), by_name(&rule.group)));
        let buckets = bucket_ranges(route, coverage)
            .into_iter()
            .map(|(range, group)| (range, split(&[(group, 1)], RoutedBy::Weight)));
        let weights: Vec<_> = coverage
            .groups
            .iter()
            .map(|group| match coverage.level {
                Level::Nothing => (group.name, route.weights.get(group.name)),
                _ => (group.name, group.weight),
            })
            .collect();
        let group_names = if has_group_names && view.group_of.is_none() {
            shares
                .keys()
                .copied()
                .filter_map(|group| Some((view.service.for_group(group)?, by_name(group))))
                .collect()
        } else {
            Vec::new()
        };

        let routing = Routing {
            rules: rules.collect(),
            buckets: buckets.collect(),
            weights: split(&weights, RoutedBy::Weight),
            group_names,
            announced: Split::new(),
            details,
            clusters: BTreeSet::new(),
        };
        routing.with_clusters()
    }

    fn with_clusters(mut self) -> Routing {
        let announced = self.announced.iter().map(|(name, _)| name);
        self.clusters = self
            .clusters_with_traffic()
            .chain(announced)
            .cloned()
            .collect();
        self
    }

    /// The clusters that can get calls. The buckets are not read, because they have the same
    /// clusters as the weights.
    fn clusters_with_traffic(&self) -> impl Iterator<Item = &String> {
        self.rules
            .iter()
            .map(|(_, split)| split)
            .chain(self.group_names.iter().map(|(_, split)| split))
            .chain([&self.weights])
            .flatten()
            .map(|(name, _)| name)
    }

    /// This routing, with the new clusters of `next` announced. `None` if `next` has none.
    pub(super) fn announcing(&self, next: &Routing) -> Option<Routing> {
        let in_use: BTreeSet<&String> = self.clusters_with_traffic().collect();
        let announced: Split = next
            .clusters
            .iter()
            .filter(|name| !in_use.contains(name))
            .map(|name| (name.clone(), 1))
            .collect();
        if announced.is_empty() {
            return None;
        }

        let routing = Routing {
            announced,
            ..self.clone()
        };
        Some(routing.with_clusters())
    }

    /// Infers the routing that a client got on an earlier stream from the clusters that it
    /// subscribes to.
    ///
    /// Returns `None` if the clusters do not determine the routing: there is not exactly one for
    /// weighted calls, or one belongs to no current rule. A guess could send all calls to a canary,
    /// or the calls of a rule to another group.
    pub(super) fn restricted_to(&self, clusters: &BTreeSet<&String>) -> Option<Routing> {
        let weighted = clusters
            .iter()
            .find(|name| names::routed_by(name) == RoutedBy::Weight)?;

        let mut routing = Routing {
            buckets: Vec::new(),
            weights: vec![(String::clone(weighted), 1)],
            ..self.clone()
        };
        routing
            .rules
            .retain(|(_, split)| split.iter().all(|(name, _)| clusters.contains(name)));

        let routing = routing.with_clusters();
        let is_complete = routing.clusters.iter().eq(clusters.iter().copied());
        is_complete.then_some(routing)
    }

    /// The clusters that the route names.
    pub fn clusters(&self) -> &BTreeSet<String> {
        &self.clusters
    }
}

/// Whether a group has an instance that counts as alive.
fn is_ready(coverage: &Coverage<'_>, name: &GroupName) -> bool {
    let group = coverage.groups.iter().find(|group| group.name == name);
    group.is_some_and(|group| group.ready_capacity > 0 || group.weight > 0)
}

/// The group of each range of buckets, as in the client crate (`balance/hash_buckets.rs` there).
///
/// The range of a group that takes no calls is divided among the others, so that their own buckets
/// do not move.
fn bucket_ranges<'a>(
    route: &'a Route,
    coverage: &Coverage<'a>,
) -> Vec<(Range<u32>, &'a GroupName)> {
    let mut active: Vec<(&GroupName, u32)> = coverage
        .groups
        .iter()
        .filter(|group| group.weight > 0)
        .map(|group| (group.name, group.weight))
        .collect();
    // A single group gets all calls, whatever their buckets are.
    if active.len() < 2 {
        return Vec::new();
    }

    // The calls go to fallback groups, for which the route has no ranges to preserve.
    if coverage.level != Level::Weighted {
        return divide(0..WHOLE, &active);
    }

    let order = &route.bucket_order;
    active.sort_by_key(|(group, _)| order.iter().position(|other| other == *group));
    let active_weight = |name: &GroupName| {
        let found = active.iter().find(|(group, _)| *group == name);
        found.map(|(_, weight)| *weight)
    };

    // A group that takes no calls first gets the range of its weight in the route. That range is
    // then divided among the active groups.
    let ordered: Vec<(&GroupName, u32)> = order
        .iter()
        .map(|group| {
            (
                group,
                active_weight(group).unwrap_or(route.weights.get(group)),
            )
        })
        .collect();
    divide(0..WHOLE, &ordered)
        .into_iter()
        .flat_map(|(range, group)| match active_weight(group) {
            Some(_) => vec![(range, group)],
            None => divide(range, &active),
        })
        .collect()
}

/// Divides a range by weight. Leaves out empty parts.
fn divide<'a>(
    range: Range<u32>,
    groups: &[(&'a GroupName, u32)],
) -> Vec<(Range<u32>, &'a GroupName)> {
    let total_weight: u64 = groups.iter().map(|(_, weight)| u64::from(*weight)).sum();
    let length = u64::from(range.end - range.start);
    let boundary = |weight: u64| range.start + (length * weight / total_weight.max(1)) as u32;

    let mut parts = Vec::new();
    let mut summed_weight = 0;
    for &(group, weight) in groups {
        let start = boundary(summed_weight);
        summed_weight += u64::from(weight);
        let part = start..boundary(summed_weight);
        if !part.is_empty() {
            parts.push((part, group));
        }
    }
    parts
}

/// Leaves out weights of 0, and scales the others so that their sum is a `u32`.
fn fit(mut weights: Vec<(String, u64)>) -> Split {
    weights.retain(|(_, weight)| *weight > 0);
    weights.sort();

    let sum: u64 = weights.iter().map(|(_, weight)| weight).sum();
    let divisor = match sum / u64::from(u32::MAX) + 1 {
        1 => 1,
        // The scaled weights use only half of the range of a `u32`. That leaves room for the small
        // weights that the division turns into 0, and that are raised to 1 below.
        divisor => divisor * 2,
    };

    let fitted = weights.into_iter().map(|(name, weight)| {
        let weight = u32::try_from(weight / divisor).unwrap_or(u32::MAX);
        (name, weight.max(1))
    });
    fitted.collect()
}

#[cfg(test)]
mod tests {
    use trimtab_registry::instance::DeclaredStatus;
    use trimtab_registry::name::Address;

    use super::*;
    use crate::adapters::xds::snapshot::{Audience, Preferences, ServiceSnapshot};
    use crate::callers::views::fallback::testing::Catalog;

    /// Each range with its cluster.
    fn buckets(catalog: &Catalog) -> Vec<String> {
        let snapshot = ServiceSnapshot::new(
            &catalog.view(),
            Audience::default(),
            &Preferences::default(),
            Address::numeric,
        );
        let buckets = snapshot.routing.buckets.iter();
        buckets
            .map(|(range, split)| format!("{range:?} {}", split[0].0))
            .collect()
    }

    #[test]
    fn group_that_takes_no_calls_moves_only_its_own_buckets() {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1), ("v3", 1)]);
        assert!(buckets(&catalog).is_empty());
        catalog.set_weights(&[("v1", 8_000), ("v2", 2_000)]);
        catalog.set_weights(&[("v1", 6_000), ("v2", 2_000), ("v3", 2_000)]);
        let (v2, v1) = ("2000..4000 catalog/v2", "4000..10000 catalog/v1");
        assert_eq!(buckets(&catalog), ["0..2000 catalog/v3", v2, v1]);
        catalog.declare("v3-0", DeclaredStatus::Draining);
        let expected = ["0..500 catalog/v2", "500..2000 catalog/v1", v2, v1];
        assert_eq!(buckets(&catalog), expected);
    }

    #[test]
    fn sum_of_weights_fits_into_32_bits() {
        let names = || (0..100).map(|number| format!("c{number}"));
        for weight in [1, 10_000, 200_000_000, u32::MAX] {
            let mut weights: Vec<_> = names().map(|name| (name, u64::from(weight))).collect();
            weights[0].1 = 1;
            let weights = fit(weights);
            let sum: u64 = weights.iter().map(|(_, weight)| u64::from(*weight)).sum();
            assert!(sum <= u64::from(u32::MAX), "{weight}: {sum}");
            assert!(weights.iter().all(|(_, weight)| *weight > 0));
        }
    }
}
