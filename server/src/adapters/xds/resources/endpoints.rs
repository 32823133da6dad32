//! Builds cluster endpoints (EDS).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use trimtab_proto::xds::v1::{
    AssignmentPolicy, ClusterLoadAssignment, Endpoint, HealthStatus, LbEndpoint, Locality,
    LocalityLbEndpoints,
};

use super::{Resource, address};
use crate::adapters::xds::names::{self, Type};

/// Envoy's overprovisioning factor, as a percentage.
///
/// Envoy multiplies the fraction of healthy endpoints by this factor. If the result is below 100%,
/// traffic spills over to the next priority. With this value, one healthy instance in 20,000
/// prevents spillover, so a release's share doesn't depend on how many of its instances are
/// healthy.
const OVERPROVISIONING_FACTOR: u32 = 100 * 20_000;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Member<'a> {
    /// IP address and port.
    pub address: SocketAddr,
    pub group: &'a str,
    /// The instance ID, if the instance should have its own locality.
    pub id: Option<&'a str>,
    /// Whether to put the group name in the endpoint's hostname field. That field is the cheapest
    /// way for Envoy to report which group served a request.
    pub has_hostname: bool,
    pub zone: &'a str,
    pub capacity: u32,
    /// The current slow-start step, or `None` if the instance is at full weight.
    pub step: Option<u32>,
    /// Relative weight within the tier, derived from capacity, slow start and zone. At least 1.
    pub weight: u32,
}

/// How a client combines endpoint and locality weights.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Weighting {
    /// The client uses either endpoint weights or locality weights, but not both.
    ///
    /// Envoy uses endpoint weights. gRPC clients use locality weights and balance evenly within
    /// each locality. To get the same result from both, each locality only contains endpoints of
    /// equal weight. An endpoint with an instance ID gets a locality to itself.
    Either,
    /// The client multiplies the endpoint weight by the locality weight, as gRPC's ring hash does.
    ///
    /// Newer gRPC versions first normalize the endpoint weights within each locality. Old and new
    /// versions agree in two layouts: one locality for the whole group, or one locality per
    /// endpoint with every endpoint weight set to 1.
    Product,
}

/// Builds a cluster's endpoints, assigning one priority to each tier.
///
/// `tiers` starts with the group's own endpoints, followed by the fallbacks to use when none of
/// those are reachable. Only the first occurrence of each address is kept.
pub fn endpoints(cluster: &str, tiers: &[Vec<Member<'_>>], weighting: Weighting) -> Resource {
    // gRPC rejects duplicate addresses and gaps in priorities, so deduplicate addresses and skip
    // empty tiers.
    let mut added_addresses = BTreeSet::new();
    let mut endpoints = Vec::new();
    let mut priority = 0;
    for tier in tiers {
        let mut localities: BTreeMap<LocalityKey<'_>, Vec<&Member<'_>>> = BTreeMap::new();
        for member in tier {
            if !added_addresses.insert(member.address) {
                continue;
            }
            let key = LocalityKey::new(member, weighting);
            localities.entry(key).or_default().push(member);
        }

        if !localities.is_empty() {
            for (key, members) in localities {
                endpoints.push(locality(key, &members, priority, weighting));
            }
            priority += 1;
        }
    }

    Resource::new(
        Type::Endpoints,
        &ClusterLoadAssignment {
            cluster_name: cluster.to_owned(),
            endpoints,
            policy: Some(AssignmentPolicy {
                overprovisioning_factor: Some(OVERPROVISIONING_FACTOR),
            }),
        },
    )
}

/// Builds an empty endpoint list for a cluster.
pub fn no_endpoints(cluster: &str) -> Resource {
    endpoints(cluster, &[], Weighting::Either)
}

/// The key that groups endpoints into localities.
///
/// Distinct keys must produce distinct locality names, because gRPC clients reject duplicates.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct LocalityKey<'a> {
    group: &'a str,
    zone: &'a str,
    members: Members<'a>,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Members<'a> {
    All,
    /// Instances with the same capacity and slow-start step.
    Equal {
        capacity: u32,
        step: Option<u32>,
    },
    Instance(&'a str),
}

impl<'a> LocalityKey<'a> {
    fn new(member: &Member<'a>, weighting: Weighting) -> LocalityKey<'a> {
        let (zone, members) = match (member.id, weighting) {
            (Some(id), _) => (member.zone, Members::Instance(id)),
            (None, Weighting::Either) => {
                let Member { capacity, step, .. } = *member;
                (member.zone, Members::Equal { capacity, step })
            }
            (None, Weighting::Product) => ("", Members::All),
        };
        LocalityKey {
            group: member.group,
            zone,
            members,
        }
    }

    fn sub_zone(self) -> String {
        match self.members {
            Members::All => "all".to_owned(),
            Members::Equal {
                capacity,
                step: None,
            } => format!("capacity-{capacity}"),
            Members::Equal {
                capacity,
                step: Some(step),
            } => format!("capacity-{capacity}-step-{step}"),
            Members::Instance(id) => names::sub_zone(id),
        }
    }
}

fn locality(
    key: LocalityKey<'_>,
    members: &[&Member<'_>],
    priority: u32,
    weighting: Weighting,
) -> LocalityLbEndpoints {
    let is_whole_group = key.members == Members::All;
    let has_endpoint_weights = is_whole_group || weighting == Weighting::Either;
    let endpoints = members.iter().map(|member| {
        let hostname = if member.has_hostname {
            member.group
        } else {
            ""
        };
        let weight = if has_endpoint_weights {
            member.weight
        } else {
            1
        };
        LbEndpoint {
            endpoint: Some(Endpoint {
                address: Some(address(member.address)),
                hostname: hostname.to_owned(),
            }),
            health_status: HealthStatus::Healthy.into(),
            load_balancing_weight: Some(weight),
        }
    });

    let total_weight = members
        .iter()
        .map(|member| member.weight)
        .fold(0, u32::saturating_add);

    LocalityLbEndpoints {
        locality: Some(Locality {
            // Load reports identify traffic by locality. Encode the group and instance in the
            // locality so that reports show who served each request.
            region: key.group.to_owned(),
            zone: key.zone.to_owned(),
            sub_zone: key.sub_zone(),
        }),
        lb_endpoints: endpoints.collect(),
        load_balancing_weight: Some(if is_whole_group { 1 } else { total_weight }),
        priority,
    }
}
