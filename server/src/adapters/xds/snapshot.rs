//! Weights and endpoints of a service for xDS clients (pure).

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

/// Maximum number of fallback endpoints of a service. Above it, clusters have no fallbacks.
const FALLBACK_ENDPOINTS_MAX: usize = 100_000;

/// The precision of shares when the instances of a group are in several clusters.
const SHARE_PRECISION: u64 = 1_000_000;

/// Maximum size of a group whose instances have localities of their own for gRPC clients. The
/// size is limited because these clients report every locality each second, even without calls.
const NAMED_INSTANCES_MAX: usize = 250;

/// The properties of a client that its snapshots depend on.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub struct Audience {
    pub has_certificate: bool,
    pub is_envoy: bool,
    /// Whether an Envoy serves the names `GROUP.SERVICE`.
    pub has_group_names: bool,
    pub has_ring_hash: bool,
}

/// What a snapshot depends on, besides its view and its audience.
#[derive(Debug, Default)]
pub struct Preferences<'a> {
    /// The zone of the client, if it is preferred.
    pub zone: Option<&'a str>,
    /// The current slow-start step of each instance that does not get its full share yet.
    pub steps: BTreeMap<InstanceId, u32>,
    /// Whether the service has an alarm about failed calls.
    pub has_alarm: bool,
}

/// One service at one revision.
#[derive(Debug, Eq, PartialEq)]
pub struct ServiceSnapshot {
    pub service: ServiceName,
    /// The revision of the view from which the snapshot was built.
    pub revision: u64,
    pub routing: Arc<Routing>,
    /// All rules of the service's route, including the rules that do not apply now.
    pub rules: Rules,
    /// The endpoints of each cluster that has instances or gets calls, by the name of the cluster.
    pub clusters: BTreeMap<String, Endpoints>,
    /// Whether any instance can be called.
    pub is_callable: bool,
    /// The groups with instances that get calls, or may get them as a fallback.
    pub usable: Vec<GroupName>,
    /// The groups that must get no calls: they were rolled back, or the policy forbids them as a
    /// fallback.
    pub forbidden: Vec<GroupName>,
    /// As in [`ServiceView::address_reuse`].
    pub address_reuse: u64,
}

#[derive(Debug, Eq, PartialEq)]
pub struct Endpoints {
    pub resource: Arc<Resource>,
    /// Whether the cluster has instances to call in its own group. Fallbacks do not count.
    pub is_callable: bool,
    pub policy: ClusterPolicy,
}

/// The instances of a group that have the same transport.
struct GroupPart<'a> {
    group: &'a CoveredGroup<'a>,
    /// Whether these instances get calls by the weights of the route.
    is_weighted: bool,
    /// The instances that can be called.
    members: Vec<Member<'a>>,
}

impl Audience {
    /// How this audience connects to an instance. The protocol matters only to Envoy, because other
    /// clients do not convert between the versions of HTTP.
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

    /// Whether each instance of a group gets a locality, so that load reports name it.
    ///
    /// Envoy ignores localities when it balances. gRPC clients choose a locality at random, and
    /// keep a removed one for 15 minutes, with its reconnect backoff. So they get these localities
    /// only while releases are compared.
    fn reports_instances(self, view: &ServiceView, group: &CoveredGroup<'_>) -> bool {
        let is_split = view.effective_route().weights.only().is_none();
        self.is_envoy || (is_split && group.members.len() <= NAMED_INSTANCES_MAX)
    }
}

impl ServiceSnapshot {
    /// Builds the snapshot of a view. `find` resolves an address, because xDS clients connect only
    /// to IP addresses.
    ///
    /// A cluster has one TLS setting and one protocol for all its endpoints. So a group has a
    /// cluster for each transport of its instances, and each cluster gets the share of its
    /// capacity. This keeps calls going while a group moves to TLS. Clients without a certificate
    /// try all instances without TLS.
    pub fn new(
        view: &ServiceView,
        audience: Audience,
        preferences: &Preferences<'_>,
        find: impl Fn(&Address) -> Option<SocketAddr>,
    ) -> ServiceSnapshot {
        let route = view.effective_route();
        let coverage = Coverage::among(view, |instance| find(instance.address()).is_some());
        let (shares, by_transport) =
            split_by_transport(view, &coverage, audience, preferences, &find);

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
            let fallbacks = fallbacks(&parts, coverage.trusts_suspect);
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

                // The cluster for calls that name the group has no fallbacks. An Envoy gets it even
                // if the current route does not use it, because an earlier route may still do so.
                let by_name = name(RoutedBy::Name);
                if audience.is_envoy || routing.clusters().contains(&by_name) {
                    add_cluster(by_name, &tiers);
                }

                // The cluster for calls by weight has instances of other groups as its last tiers.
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

    /// Whether a cluster gets calls.
    pub fn routes_to(&self, cluster: &str) -> bool {
        self.routing.clusters().contains(cluster)
    }
}

/// Splits each group into one part for each transport of its instances. Returns each part's share
/// of its group's calls, and the parts.
fn split_by_transport<'a>(
    view: &'a ServiceView,
    coverage: &'a Coverage<'a>,
    audience: Audience,
    preferences: &Preferences<'_>,
    find: impl Fn(&Address) -> Option<SocketAddr>,
) -> (Shares<'a>, BTreeMap<Transport<'a>, Vec<GroupPart<'a>>>) {
    let route = view.effective_route();

    // Each transport of a group gets a part, even if none of its instances can be called now.
    let mut groups: BTreeMap<&GroupName, BTreeMap<Transport<'_>, Vec<Member<'_>>>> =
        BTreeMap::new();
    for instance in view.instances.iter() {
        let transports = groups.entry(instance.group()).or_default();
        transports.entry(audience.transport(instance)).or_default();
    }

    // The weight of a cluster is the weight of its group times its share. If no group is split,
    // each share is 1, so that the clusters have exactly the weights of their groups.
    let full_share = if groups.values().any(|transports| transports.len() > 1) {
        SHARE_PRECISION
    } else {
        1
    };

    let mut shares = Shares::new();
    let mut by_transport: BTreeMap<Transport<'_>, Vec<GroupPart<'_>>> = BTreeMap::new();
    for group in &coverage.groups {
        // If no instance can be called, the clusters keep the weights of the route, so that the
        // service still has a route.
        let weight = match coverage.level {
            Level::Nothing => route.weights.get(group.name),
            _ => group.weight,
        };

        // A group that the route uses needs a cluster, even if it has no instances.
        let mut parts = groups.remove(group.name).unwrap_or_default();
        if parts.is_empty() && (weight > 0 || route.rules.targets(group.name)) {
            parts.insert(Transport::default(), Vec::new());
        }

        let is_named = audience.reports_instances(view, group);
        for instance in &group.members {
            let part = parts.entry(audience.transport(instance)).or_default();
            let step = preferences.steps.get(instance.id()).copied();
            if let Some(mut member) = member(group, instance, is_named, step, &find) {
                member.has_host_name = audience.is_envoy;
                part.push(member);
            }
        }

        let group_capacity: u64 = parts.values().map(|members| capacity(members)).sum();
        for (transport, members) in parts {
            let share = match group_capacity {
                0 => full_share,
                _ => (full_share * capacity(&members)).div_ceil(group_capacity),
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

/// The zones in which each group has instances, whether or not they can be called.
fn zones_by_group(view: &ServiceView) -> BTreeMap<&GroupName, BTreeSet<&str>> {
    let mut zones: BTreeMap<&GroupName, BTreeSet<&str>> = BTreeMap::new();
    for instance in view.instances.iter() {
        let zone = instance.zone().as_str();
        zones.entry(instance.group()).or_default().insert(zone);
    }
    zones
}

/// An instance as a member of a cluster. `None` if its address is not resolved.
fn member<'a>(
    group: &CoveredGroup<'a>,
    instance: &'a Instance,
    is_named: bool,
    step: Option<u32>,
    find: impl Fn(&Address) -> Option<SocketAddr>,
) -> Option<Member<'a>> {
    Some(Member {
        address: find(instance.address())?,
        group: group.name.as_str(),
        id: is_named.then(|| instance.id().as_str()),
        has_host_name: false,
        zone: instance.zone().as_str(),
        capacity: instance.capacity(),
        step,
        weight: instance.capacity() * step.unwrap_or(STEPS),
    })
}

fn capacity(members: &[Member<'_>]) -> u64 {
    members.iter().map(|member| u64::from(member.weight)).sum()
}

/// Endpoints that take a group's calls while the client cannot connect to any of its own, in order:
/// groups with weight, the heaviest first, then groups that had traffic before, then other regions.
///
/// A client detects by itself that all instances of a release are gone, also when the registry has
/// no quorum. Groups that never had traffic are left out: a client whose own network fails for a
/// moment would call them. They are added at the end only while the client calls SUSPECT instances,
/// which may all be dead.
fn fallbacks<'a>(parts: &[GroupPart<'a>], trusts_suspect: bool) -> Vec<Vec<Member<'a>>> {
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
        &[Level::Standby, Level::Dark, Level::Retiring, Level::Remote]
    } else {
        &[Level::Standby, Level::Remote]
    };
    let weighted = weighted.into_iter().map(|part| part.members.clone());
    let others = levels.iter().map(|level| without_weight(*level));
    weighted.chain(others).collect()
}

/// The first `count` members of `tiers` that do not belong to `group`, in the same tiers.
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
            Address::numeric,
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

    /// The ports of a cluster's endpoints by priority.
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
    fn release_that_is_suspect_as_a_whole_falls_back_to_dark_group_last() {
        let mut catalog = Catalog::with(&[("v1", 3), ("v2", 1)]);
        catalog.suspect(&["v1-0", "v1-1", "v1-2"]);
        let snapshot = numeric(&catalog.view());
        assert_eq!(weights(&snapshot), [("catalog/v1", 10_000)]);
        let assignment = ports(&snapshot, "catalog/v1");
        assert_eq!(assignment, [vec![4_000, 4_001, 4_002], vec![4_003]]);
    }

    #[test]
    fn instances_have_localities_for_envoy_and_while_calls_are_split() {
        let sub_zones = |catalog: &Catalog, is_envoy| -> Vec<String> {
            let audience = Audience {
                is_envoy,
                ..Audience::default()
            };
            let snapshot = ServiceSnapshot::new(
                &catalog.view(),
                audience,
                &Preferences::default(),
                Address::numeric,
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
    fn small_group_falls_back_to_few_instances_so_that_ejection_cannot_empty_it() {
        let mut catalog = Catalog::with(&[("v1", 30), ("v2", 2), ("v3", 1)]);
        catalog.set_weights(&[("v1", 8_000), ("v2", 1_000), ("v3", 1_000)]);
        let snapshot = numeric(&catalog.view());
        let sizes = |cluster| Vec::from_iter(ports(&snapshot, cluster).iter().map(Vec::len));
        assert_eq!(sizes("catalog/v1"), [30, 2, 1]);
        assert_eq!(sizes("catalog/v2"), [2, 8]);
        assert_eq!(sizes("catalog/v3"), [1, 30, 2]);
    }

    #[test]
    fn shift_changes_no_cluster() {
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
    fn group_with_unresolved_hosts_gets_no_calls() {
        let mut catalog = Catalog::with(&[("v1", 1)]);
        catalog.register("v2", "v2-0", "web.example:80", "z1", 100);
        catalog.set_weights(&[("v1", 5_000), ("v2", 5_000)]);
        let snapshot = numeric(&catalog.view());
        assert_eq!(weights(&snapshot), [("catalog/v1", 5_000)]);
    }

    #[test]
    fn group_that_moves_to_tls_has_two_clusters_with_shares_by_capacity() {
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
            Address::numeric,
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
        // Fallbacks have the TLS identity of the cluster.
        assert_eq!(ports(&snapshot, "catalog/v2"), [[4_001], [4_000]]);
        assert_eq!(ports(&snapshot, v2_tls), [[5_001], [5_000]]);

        let without_certificate = numeric(&catalog.view());
        assert_eq!(without_certificate.clusters.len(), 2);
        assert_eq!(ports(&without_certificate, "catalog/v2")[0], [4_001, 5_001]);
    }
}
