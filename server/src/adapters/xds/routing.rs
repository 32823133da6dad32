//! Maps a service's rules, buckets and weights to xDS clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use trimtab_registry::destination::Level;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::route::{Route, WHOLE};
use trimtab_registry::rule::Condition;
use trimtab_registry::view::ServiceView;

use super::names::{self, RoutedBy, Transport};
use crate::callers::views::fallback::Coverage;

/// Weighted clusters, sorted by name. Clients require nonzero weights whose sum fits in a `u32`.
pub type Split = Vec<(String, u32)>;

/// How each group's traffic is divided among the transports that its instances use.
pub type Shares<'a> = BTreeMap<&'a GroupName, Vec<(Transport<'a>, u64)>>;

/// A service's routing table. Requests are matched against rules first, then buckets, then weights.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Routing {
    /// The rules currently in effect, in match order.
    pub rules: Vec<(Condition, Split)>,
    /// Destinations by `trimtab-bucket` header range. Empty if one group receives all traffic.
    pub buckets: Vec<(Range<u32>, Split)>,
    pub weights: Split,
    /// Destinations by `GROUP.SERVICE` hostname. Empty unless the Envoy enables group names.
    pub group_names: Vec<(ServiceName, Split)>,
    /// Clusters that receive no traffic yet, but are listed so that the client subscribes to them.
    pub announced: Split,
    pub details: Details,
    /// Every cluster that the route references, including announced ones.
    clusters: BTreeSet<String>,
}

/// What Envoy reports in addition to each request's status and latency.
///
/// Collecting details is CPU-intensive, so they're only enabled while needed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Details {
    None,
    /// The method, sticky bucket set, instance and response size.
    Methods,
    /// Everything in `Methods`, plus response samples.
    Samples {
        canary: GroupName,
    },
}

impl Details {
    /// Chooses the level of detail for a service.
    ///
    /// `has_alarm` means that requests are failing, in which case `trimtab status` needs to show
    /// the affected methods.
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
            scale_to_u32(clusters)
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
        routing.index_clusters()
    }

    /// Recomputes `clusters` from the other fields.
    fn index_clusters(mut self) -> Routing {
        let announced = self.announced.iter().map(|(name, _)| name);
        self.clusters = self
            .clusters_with_traffic()
            .chain(announced)
            .cloned()
            .collect();
        self
    }

    /// Returns the clusters that can receive traffic. Skips `buckets`, which uses the same clusters
    /// as `weights`.
    fn clusters_with_traffic(&self) -> impl Iterator<Item = &String> {
        self.rules
            .iter()
            .map(|(_, split)| split)
            .chain(self.group_names.iter().map(|(_, split)| split))
            .chain([&self.weights])
            .flatten()
            .map(|(name, _)| name)
    }

    /// Returns a copy of this routing that also lists the new clusters in `next`, without sending
    /// them traffic. Returns `None` if `next` has no new clusters.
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
        Some(routing.index_clusters())
    }

    /// Infers a reconnected client's previous routing from its cluster subscriptions.
    ///
    /// Returns `None` unless exactly one cluster is routed by weight and all others belong to
    /// current rules. Guessing in ambiguous cases could send all traffic to a canary, or a rule's
    /// traffic to the wrong group.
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

        let routing = routing.index_clusters();
        let is_complete = routing.clusters.iter().eq(clusters.iter().copied());
        is_complete.then_some(routing)
    }

    /// Returns every cluster that the route references.
    pub fn clusters(&self) -> &BTreeSet<String> {
        &self.clusters
    }
}

/// Returns whether the group has any instance that is considered alive.
fn is_ready(coverage: &Coverage<'_>, name: &GroupName) -> bool {
    let group = coverage.groups.iter().find(|group| group.name == name);
    group.is_some_and(|group| group.ready_capacity > 0 || group.weight > 0)
}

/// Assigns bucket ranges to groups, matching the client crate's `balance/hash_buckets.rs`.
///
/// If a group can't receive traffic, its range is divided among the other groups without moving
/// their existing buckets.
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
    // Buckets are irrelevant when a single group receives all traffic.
    if active.len() < 2 {
        return Vec::new();
    }

    // Traffic is going to fallback groups. They have no bucket ranges to preserve, so divide all
    // buckets among them by weight.
    if coverage.level != Level::Weighted {
        return split_range(0..WHOLE, &active);
    }

    let order = &route.bucket_order;
    active.sort_by_key(|(group, _)| order.iter().position(|other| other == *group));
    let active_weight = |name: &GroupName| {
        let (_, weight) = active.iter().find(|(group, _)| *group == name)?;
        Some(*weight)
    };

    // Lay out the ranges as if unavailable groups still had their configured weights, then divide
    // each unavailable group's range among the active groups.
    let ordered: Vec<(&GroupName, u32)> = order
        .iter()
        .map(|group| {
            (
                group,
                active_weight(group).unwrap_or(route.weights.get(group)),
            )
        })
        .collect();
    split_range(0..WHOLE, &ordered)
        .into_iter()
        .flat_map(|(range, group)| match active_weight(group) {
            Some(_) => vec![(range, group)],
            None => split_range(range, &active),
        })
        .collect()
}

/// Splits a range among groups in proportion to weight, omitting empty subranges.
fn split_range<'a>(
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

/// Drops zero weights and scales the rest so that their sum fits in a `u32`.
fn scale_to_u32(mut weights: Vec<(String, u64)>) -> Split {
    weights.retain(|(_, weight)| *weight > 0);
    weights.sort();

    let sum: u64 = weights.iter().map(|(_, weight)| weight).sum();
    let divisor = match sum / u64::from(u32::MAX) + 1 {
        1 => 1,
        // Scale to half the `u32` range, leaving headroom for tiny weights that are rounded up to 1
        // below.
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

    /// Formats each bucket range along with its cluster.
    fn buckets(catalog: &Catalog) -> Vec<String> {
        let snapshot = ServiceSnapshot::new(
            &catalog.view(),
            Audience::default(),
            &Preferences::default(),
            Address::socket_addr,
        );
        let buckets = snapshot.routing.buckets.iter();
        buckets
            .map(|(range, split)| format!("{range:?} {}", split[0].0))
            .collect()
    }

    #[test]
    fn only_buckets_of_unavailable_group_are_reassigned() {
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
            let weights = scale_to_u32(weights);
            let sum: u64 = weights.iter().map(|(_, weight)| u64::from(*weight)).sum();
            assert!(sum <= u64::from(u32::MAX), "{weight}: {sum}");
            assert!(weights.iter().all(|(_, weight)| *weight > 0));
        }
    }
}
