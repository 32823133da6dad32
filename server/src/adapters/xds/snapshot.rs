//! Converts a service view into routing and endpoints for xDS clients.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use trimtab_registry::destination::Level;
use trimtab_registry::instance::Instance;
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName};
use trimtab_registry::policy::Balancing;
use trimtab_registry::rule::Rules;
use trimtab_registry::view::ServiceView;

use super::names::{self, RoutedBy, Transport};
use super::resources::{self, ClusterPolicy, Member, Resource, Weighting};
use super::routing::{Details, Routing, Shares};
use super::slow_start::STEPS;
use super::zone_preference;
use crate::callers::views::fallback::{Coverage, CoveredGroup};

/// Limit on the total number of fallback endpoints across a service's clusters. A service that
/// would exceed the limit gets no fallback endpoints at all.
const FALLBACK_ENDPOINTS_MAX: usize = 100_000;

/// Fixed-point scale for dividing a group's traffic among multiple clusters.
const SHARE_PRECISION: u64 = 1_000_000;

/// The largest group for which gRPC clients get one locality per instance.
///
/// gRPC clients report on every locality each second, even idle ones, so the number must be
/// bounded.
const NAMED_INSTANCES_MAX: usize = 250;

/// The client properties that affect a snapshot's contents.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub struct Audience {
    pub has_certificate: bool,
    pub is_envoy: bool,
    /// Whether the client is an Envoy that routes `GROUP.SERVICE` hostnames.
    pub has_group_names: bool,
    pub has_ring_hash: bool,
}

/// Snapshot inputs other than the view and the audience.
#[derive(Debug, Default)]
pub struct Preferences<'a> {
    /// The client's zone, if zone preference is enabled.
    pub zone: Option<&'a str>,
    /// The slow-start step of each instance that is still ramping up.
    pub steps: BTreeMap<InstanceId, u32>,
    /// Whether the service has an active alarm for failing requests.
    pub has_alarm: bool,
}

/// A service's xDS routing and endpoints at one revision.
#[derive(Debug, Eq, PartialEq)]
pub struct ServiceSnapshot {
    pub service: ServiceName,
    /// The revision of the view from which the snapshot was built.
    pub revision: u64,
    pub routing: Arc<Routing>,
    /// All configured rules, including those that aren't currently in effect.
    pub rules: Rules,
    /// Endpoints by cluster name, for every cluster that has instances or receives traffic.
    pub clusters: BTreeMap<String, Endpoints>,
    /// Whether any instance can receive traffic.
    pub is_callable: bool,
    /// Nonempty groups that receive traffic or are eligible as a fallback.
    pub usable: Vec<GroupName>,
    /// Groups that must not receive traffic, because they were rolled back or the fallback policy
    /// excludes them.
    pub forbidden: Vec<GroupName>,
    /// See [`ServiceView::address_reuse`].
    pub address_reuse: u64,
}

#[derive(Debug, Eq, PartialEq)]
pub struct Endpoints {
    pub resource: Arc<Resource>,
    /// Whether the cluster has any usable instances, excluding fallbacks.
    pub is_callable: bool,
    pub policy: ClusterPolicy,
}

/// The subset of a group's instances that share a transport.
struct GroupPart<'a> {
    group: &'a CoveredGroup<'a>,
    /// Whether the route's weights send traffic to these instances.
    is_weighted: bool,
    /// The instances that can receive traffic.
    members: Vec<Member<'a>>,
}

impl Audience {
    /// Returns the transport that this audience uses for `instance`.
    ///
    /// The protocol only matters to Envoy, since other clients don't translate between HTTP
    /// versions.
    fn transport(self, instance: &Instance) -> Transport<'_> {
        let identity = if self.has_certificate {
            instance.tls_identity()
        } else {
            None
        };
        let protocol = if self.is_envoy {
            instance.metadata().protocol()
        } else {
            None
        };
        Transport { identity, protocol }
    }

    fn weighting(self, balancing: Balancing) -> Weighting {
        if balancing == Balancing::ConsistentHash && self.has_ring_hash && !self.is_envoy {
            Weighting::Product
        } else {
            Weighting::Either
        }
    }

    /// Returns whether to give each instance its own locality, which enables per-instance load
    /// reports.
    ///
    /// Envoy always gets per-instance localities, because it ignores localities when balancing.
    /// gRPC clients only get them while traffic is split between releases, because there are two
    /// drawbacks. gRPC picks localities at random, and it caches a removed locality, including its
    /// reconnect backoff, for 15 minutes.
    fn reports_instances(self, view: &ServiceView, group: &CoveredGroup<'_>) -> bool {
        let is_split = view.effective_route().weights.only().is_none();
        self.is_envoy || (is_split && group.members.len() <= NAMED_INSTANCES_MAX)
    }
}

impl ServiceSnapshot {
    /// Builds a snapshot from a view, using `resolve` to resolve hostnames to IP addresses.
    ///
    /// TLS and protocol settings apply to a whole cluster, so each group gets one cluster per
    /// transport, weighted by capacity. This lets a group migrate to TLS without downtime. Clients
    /// without a certificate try every instance in plaintext.
    pub fn new(
        view: &ServiceView,
        audience: Audience,
        preferences: &Preferences<'_>,
        resolve: impl Fn(&Address) -> Option<SocketAddr>,
    ) -> ServiceSnapshot {
        let route = view.effective_route();
        let coverage = Coverage::among(view, |instance| resolve(instance.address()).is_some());
        let (shares, by_transport) =
            split_by_transport(view, &coverage, audience, preferences, &resolve);

        let details = if audience.is_envoy {
            Details::new(view, preferences.has_alarm)
        } else {
            Details::None
        };
        let routing = Routing::new(view, &coverage, &shares, audience.has_group_names, details);

        let zones = zones_by_group(view);
        let weighting = audience.weighting(route.policy.balancing);
        let mut clusters = BTreeMap::new();
        for (transport, parts) in by_transport {
            let fallbacks = fallback_tiers(&parts, coverage.trusts_suspect);
            for part in parts {
                let name = |routed_by| {
                    names::cluster(&view.service, part.group.name, transport, routed_by)
                };
                let instances = part.members.len();
                let policy = ClusterPolicy::new(&route.policy, instances);
                let mut add_cluster = |name: String, tiers: &[Vec<Member<'_>>]| {
                    let endpoints = Endpoints {
                        resource: Arc::new(resources::endpoints(&name, tiers, weighting)),
                        is_callable: instances > 0,
                        policy,
                    };
                    clusters.insert(name, endpoints);
                };

                let mut tiers = match preferences.zone.zip(zones.get(part.group.name)) {
                    Some((zone, zones)) => zone_preference::tiers(part.members, zone, zones),
                    None => vec![part.members],
                };

                // Add the by-name cluster, which serves requests that select this group by rule or
                // hostname. They must never fail over, so do this before adding fallbacks to
                // `tiers`. Envoy always gets this cluster, because it may still be on an older
                // route that uses it.
                let by_name = name(RoutedBy::Name);
                if audience.is_envoy || routing.clusters().contains(&by_name) {
                    add_cluster(by_name, &tiers);
                }

                // Weighted clusters include other groups' instances as lower-priority fallbacks.
                if part.is_weighted {
                    let count = policy.fallbacks_max(instances);
                    tiers.extend(take_from_other_groups(&fallbacks, part.group.name, count));
                }
                add_cluster(name(RoutedBy::Weight), &tiers);
            }
        }

        let (forbidden, allowed): (Vec<_>, Vec<_>) = coverage
            .groups
            .iter()
            .partition(|group| group.level == Level::Nothing);
        let usable = allowed.iter().filter(|group| !group.members.is_empty());
        ServiceSnapshot {
            usable: usable.map(|group| group.name.clone()).collect(),
            forbidden: forbidden.iter().map(|group| group.name.clone()).collect(),
            service: view.service.clone(),
            revision: view.revision.0,
            routing: Arc::new(routing),
            rules: route.rules.clone(),
            clusters,
            is_callable: coverage.level != Level::Nothing,
            address_reuse: view.address_reuse.0,
        }
    }

    /// Returns whether the route references `cluster`.
    pub fn routes_to(&self, cluster: &str) -> bool {
        self.routing.clusters().contains(cluster)
    }
}

/// Partitions each group's instances by transport.
///
/// Returns each transport's share of its group's traffic, along with the partitions.
fn split_by_transport<'a>(
    view: &'a ServiceView,
    coverage: &'a Coverage<'a>,
    audience: Audience,
    preferences: &Preferences<'_>,
    resolve: impl Fn(&Address) -> Option<SocketAddr>,
) -> (Shares<'a>, BTreeMap<Transport<'a>, Vec<GroupPart<'a>>>) {
    let route = view.effective_route();

    // Create a partition for every transport in use, even if none of its instances are currently
    // available.
    let mut groups: BTreeMap<&GroupName, BTreeMap<Transport<'_>, Vec<Member<'_>>>> =
        BTreeMap::new();
    for instance in view.instances.iter() {
        let transports = groups.entry(instance.group()).or_default();
        transports.entry(audience.transport(instance)).or_default();
    }

    // A cluster's weight is the group's weight times the cluster's share of that group. If no group
    // mixes transports, use a share of 1 so that cluster weights equal group weights.
    let full_share = if groups.values().any(|transports| transports.len() > 1) {
        SHARE_PRECISION
    } else {
        1
    };

    let mut shares = Shares::new();
    let mut by_transport: BTreeMap<Transport<'_>, Vec<GroupPart<'_>>> = BTreeMap::new();
    for group in &coverage.groups {
        // If no instances are available, use the configured weights so that the service still has a
        // route.
        let weight = match coverage.level {
            Level::Nothing => route.weights.get(group.name),
            _ => group.weight,
        };

        // A group that the route uses needs a cluster, even if it has no instances.
        let mut parts = groups.remove(group.name).unwrap_or_default();
        if parts.is_empty() && (weight > 0 || route.rules.targets(group.name)) {
            parts.insert(Transport::default(), Vec::new());
        }

        let reports_instances = audience.reports_instances(view, group);
        for &instance in &group.members {
            let part = parts.entry(audience.transport(instance)).or_default();
            let Some(address) = resolve(instance.address()) else {
                continue;
            };

            let step = preferences.steps.get(instance.id()).copied();
            part.push(Member {
                address,
                group: group.name.as_str(),
                id: reports_instances.then(|| instance.id().as_str()),
                has_hostname: audience.is_envoy,
                zone: instance.zone().as_str(),
                capacity: instance.capacity(),
                step,
                weight: instance.capacity() * step.unwrap_or(STEPS),
            });
        }

        let group_capacity: u64 = parts.values().map(|members| total_weight(members)).sum();
        for (transport, members) in parts {
            let share = match group_capacity {
                0 => full_share,
                _ => (full_share * total_weight(&members)).div_ceil(group_capacity),
            };
            shares
                .entry(group.name)
                .or_default()
                .push((transport, share));
            by_transport.entry(transport).or_default().push(GroupPart {
                group,
                is_weighted: weight > 0 && share > 0,
                members,
            });
        }
    }
    (shares, by_transport)
}

/// Returns the zones in which each group has instances, including unavailable ones.
fn zones_by_group(view: &ServiceView) -> BTreeMap<&GroupName, BTreeSet<&str>> {
    let mut zones: BTreeMap<&GroupName, BTreeSet<&str>> = BTreeMap::new();
    for instance in view.instances.iter() {
        let zone = instance.zone().as_str();
        zones.entry(instance.group()).or_default().insert(zone);
    }
    zones
}

fn total_weight(members: &[Member<'_>]) -> u64 {
    members.iter().map(|member| u64::from(member.weight)).sum()
}

/// Returns the tiers of endpoints to fail over to when all of a group's instances are unreachable.
///
/// Weighted groups come first, in descending order of weight, followed by standby groups and then
/// remote regions. These tiers let a client fail over on its own, even if the registry has lost
/// quorum.
///
/// Dark and retiring groups are normally excluded, since a brief network failure on the client
/// could send them traffic. The exception is when the client is relying on suspect instances, which
/// may all be dead. Dark and retiring groups are then added ahead of remote regions.
fn fallback_tiers<'a>(parts: &[GroupPart<'a>], trusts_suspect: bool) -> Vec<Vec<Member<'a>>> {
    let mut weighted: Vec<_> = parts.iter().filter(|part| part.group.weight > 0).collect();
    let instances: usize = parts.iter().map(|part| part.members.len()).sum();
    if weighted.len() * instances > FALLBACK_ENDPOINTS_MAX {
        return Vec::new();
    }

    weighted.sort_by_key(|part| Reverse(part.group.weight));
    let without_weight = |level: Level| {
        parts
            .iter()
            .filter(|part| part.group.weight == 0 && part.group.level == level)
            .flat_map(|part| &part.members)
            .copied()
            .collect()
    };

    let levels: &[Level] = if trusts_suspect {
        &[
            Level::Standby,
            Level::Dark,
            Level::Retiring,
            Level::Withdrawn,
            Level::Remote,
        ]
    } else {
        &[Level::Standby, Level::Remote]
    };
    let weighted = weighted.into_iter().map(|part| part.members.clone());
    let others = levels.iter().map(|level| without_weight(*level));
    weighted.chain(others).collect()
}

/// Returns the first `count` members that don't belong to `group`, preserving their tiers.
fn take_from_other_groups<'a>(
    tiers: &[Vec<Member<'a>>],
    group: &GroupName,
    mut count: usize,
) -> Vec<Vec<Member<'a>>> {
    let mut kept = Vec::with_capacity(tiers.len());
    for tier in tiers {
        let others: Vec<_> = tier
            .iter()
            .filter(|member| member.group != group.as_str())
            .take(count)
            .copied()
            .collect();
        count -= others.len();
        kept.push(others);
    }
    kept
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use trimtab_proto::xds::v1::ClusterLoadAssignment;
    use trimtab_registry::instance::DeclaredStatus;

    use super::*;
    use crate::callers::views::fallback::testing::Catalog;

    fn numeric(view: &ServiceView) -> ServiceSnapshot {
        ServiceSnapshot::new(
            view,
            Audience::default(),
            &Preferences::default(),
            Address::socket_addr,
        )
    }

    fn weights(snapshot: &ServiceSnapshot) -> Vec<(&str, u32)> {
        let weights = snapshot.routing.weights.iter();
        weights
            .map(|(name, weight)| (name.as_str(), *weight))
            .collect()
    }

    #[test]
    fn groups_without_weight_have_clusters_but_no_route() {
        let mut catalog = Catalog::with(&[("v1", 2), ("v2", 1), ("v3", 1)]);
        catalog.set_weights(&[("v1", 9_000), ("v2", 1_000)]);
        let snapshot = numeric(&catalog.view());
        assert_eq!(
            weights(&snapshot),
            [("catalog/v1", 9_000), ("catalog/v2", 1_000)]
        );
        assert_eq!(snapshot.clusters.len(), 3);
        assert!(
            snapshot
                .clusters
                .values()
                .all(|cluster| cluster.is_callable)
        );
    }

    #[test]
    fn share_of_unavailable_group_goes_to_the_others() {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        catalog.set_weights(&[("v1", 9_000), ("v2", 1_000)]);
        catalog.declare("v2-0", DeclaredStatus::Draining);
        let snapshot = numeric(&catalog.view());
        assert_eq!(weights(&snapshot), [("catalog/v1", 9_000)]);
        assert!(!snapshot.clusters["catalog/v2"].is_callable);
    }

    /// Returns a cluster's endpoint ports, grouped by priority.
    fn ports(snapshot: &ServiceSnapshot, cluster: &str) -> Vec<Vec<u32>> {
        let resource = &snapshot.clusters[cluster].resource;
        let assignment =
            ClusterLoadAssignment::decode(resource.body.value.clone()).expect("endpoints");
        let mut ports = Vec::new();
        for locality in assignment.endpoints {
            ports.resize(locality.priority as usize + 1, Vec::new());
            let endpoints = locality.lb_endpoints.into_iter();
            let addresses =
                endpoints.filter_map(|endpoint| endpoint.endpoint?.address?.socket_address);
            ports[locality.priority as usize].extend(addresses.map(|address| address.port_value));
        }
        ports
    }

    #[test]
    fn cluster_with_weight_falls_back_to_weighted_groups_then_to_standby() {
        let mut catalog =
            Catalog::with(&[("old", 1), ("v1", 1), ("v2", 1), ("v3", 1), ("dark", 1)]);
        catalog.set_weights(&[("v1", 2_000), ("v2", 500), ("v3", 7_500)]);
        let snapshot = numeric(&catalog.view());
        let [old, v1, v2, v3] = [4_000, 4_001, 4_002, 4_003].map(|port| vec![port]);
        let all = [v2, v3, v1, old.clone()];
        assert_eq!(ports(&snapshot, "catalog/v2"), all);
        assert_eq!(ports(&snapshot, "catalog/old"), [old]);
    }

    #[test]
    fn fully_suspect_release_falls_back_to_dark_group() {
        let mut catalog = Catalog::with(&[("v1", 3), ("v2", 1)]);
        catalog.suspect(&["v1-0", "v1-1", "v1-2"]);
        let snapshot = numeric(&catalog.view());
        assert_eq!(weights(&snapshot), [("catalog/v1", 10_000)]);
        let assignment = ports(&snapshot, "catalog/v1");
        assert_eq!(assignment, [vec![4_000, 4_001, 4_002], vec![4_003]]);
    }

    #[test]
    fn per_instance_localities_require_envoy_or_split_traffic() {
        let sub_zones = |catalog: &Catalog, is_envoy| -> Vec<String> {
            let audience = Audience {
                is_envoy,
                ..Audience::default()
            };
            let snapshot = ServiceSnapshot::new(
                &catalog.view(),
                audience,
                &Preferences::default(),
                Address::socket_addr,
            );
            let body = snapshot.clusters["catalog/v1"].resource.body.value.clone();
            let localities = ClusterLoadAssignment::decode(body)
                .expect("endpoints")
                .endpoints;
            let own = localities
                .into_iter()
                .filter(|locality| locality.priority == 0);
            own.filter_map(|locality| Some(locality.locality?.sub_zone))
                .collect()
        };
        let mut catalog = Catalog::with(&[("v1", 2), ("v2", 1)]);
        let named = ["instance-v1-0", "instance-v1-1"];
        assert_eq!(sub_zones(&catalog, true), named);
        assert_eq!(sub_zones(&catalog, false), ["capacity-100"]);
        catalog.set_weights(&[("v1", 9_000), ("v2", 1_000)]);
        assert_eq!(sub_zones(&catalog, false), named);
    }

    #[test]
    fn fallbacks_are_capped_for_small_groups() {
        let mut catalog = Catalog::with(&[("v1", 30), ("v2", 2), ("v3", 1)]);
        catalog.set_weights(&[("v1", 8_000), ("v2", 1_000), ("v3", 1_000)]);
        let snapshot = numeric(&catalog.view());
        let sizes = |cluster| Vec::from_iter(ports(&snapshot, cluster).iter().map(Vec::len));
        assert_eq!(sizes("catalog/v1"), [30, 2, 1]);
        assert_eq!(sizes("catalog/v2"), [2, 8]);
        assert_eq!(sizes("catalog/v3"), [1, 30, 2]);
    }

    #[test]
    fn traffic_shift_preserves_cluster_policies() {
        let mut catalog = Catalog::with(&[("v1", 3), ("v2", 1)]);
        let policies = |catalog: &Catalog| {
            let clusters = numeric(&catalog.view()).clusters;
            Vec::from_iter(clusters.values().map(|cluster| cluster.policy))
        };
        let before = policies(&catalog);
        catalog.set_weights(&[("v2", 10_000)]);
        assert_eq!(policies(&catalog), before);
    }

    #[test]
    fn route_exists_without_callable_instances() {
        let mut catalog = Catalog::with(&[("v1", 1)]);
        catalog.declare("v1-0", DeclaredStatus::Draining);
        let snapshot = numeric(&catalog.view());
        assert!(!snapshot.is_callable);
        assert_eq!(weights(&snapshot), [("catalog/v1", 10_000)]);
    }

    #[test]
    fn group_with_unresolved_hosts_gets_no_traffic() {
        let mut catalog = Catalog::with(&[("v1", 1)]);
        catalog.register("v2", "v2-0", "web.example:80", "z1", 100);
        catalog.set_weights(&[("v1", 5_000), ("v2", 5_000)]);
        let snapshot = numeric(&catalog.view());
        assert_eq!(weights(&snapshot), [("catalog/v1", 5_000)]);
    }

    #[test]
    fn tls_migration_splits_group_into_clusters_by_capacity() {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        catalog.set_weights(&[("v1", 9_000), ("v2", 1_000)]);
        catalog.register_with_tls("v1", "v1-tls", "127.0.0.1:5000", 200);
        catalog.register_with_tls("v2", "v2-tls", "127.0.0.1:5001", 100);
        let audience = Audience {
            has_certificate: true,
            ..Audience::default()
        };
        let snapshot = ServiceSnapshot::new(
            &catalog.view(),
            audience,
            &Preferences::default(),
            Address::socket_addr,
        );
        let v1_tls = "catalog/v1/spiffe:%2F%2Ftrimtab/service/catalog";
        let v2_tls = "catalog/v2/spiffe:%2F%2Ftrimtab/service/catalog";
        let weights = weights(&snapshot);
        let sum: u32 = weights.iter().map(|(_, weight)| weight).sum();
        let percent = |weight: u32| (f64::from(weight) / f64::from(sum) * 100.0).round() as u32;
        let shares = weights
            .iter()
            .map(|(name, weight)| (*name, percent(*weight)));
        let expected = [
            ("catalog/v1", 30),
            (v1_tls, 60),
            ("catalog/v2", 5),
            (v2_tls, 5),
        ];
        assert_eq!(shares.collect::<Vec<_>>(), expected);
        // A cluster only falls back to instances with the same TLS identity.
        assert_eq!(ports(&snapshot, "catalog/v2"), [[4_001], [4_000]]);
        assert_eq!(ports(&snapshot, v2_tls), [[5_001], [5_000]]);

        let without_certificate = numeric(&catalog.view());
        assert_eq!(without_certificate.clusters.len(), 2);
        assert_eq!(ports(&without_certificate, "catalog/v2")[0], [4_001, 5_001]);
    }
}
