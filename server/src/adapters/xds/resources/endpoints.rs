//! Builds the endpoints of clusters (EDS).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use trimtab_proto::xds::v1::{
    AssignmentPolicy, ClusterLoadAssignment, Endpoint, HealthStatus, LbEndpoint, Locality,
    LocalityLbEndpoints,
};

use super::{Resource, address};
use crate::adapters::xds::names::{self, Type};

/// In percent. Envoy moves calls to the next priority when the healthy part of a cluster, times
/// this factor, is below 100 %. With this value one healthy instance of 20,000 is enough. So the
/// share of a release does not depend on the health of its instances.
const OVERPROVISIONING_FACTOR: u32 = 100 * 20_000;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Member<'a> {
    /// IP address and port.
    pub address: SocketAddr,
    pub group: &'a str,
    /// The instance id, if the instance gets a locality of its own.
    pub id: Option<&'a str>,
    /// Whether the endpoint has its group as its host name. Envoy reads that fastest for reports.
    pub has_host_name: bool,
    pub zone: &'a str,
    pub capacity: u32,
    /// The step of its slow start, if it does not have its full share yet.
    pub step: Option<u32>,
    /// Relative weight within its tier, from 1. It follows from capacity, step and zone.
    pub weight: u32,
}

/// How a client derives the share of an endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Weighting {
    /// Envoy uses the weight of the endpoint. gRPC clients use the weight of the locality, and
    /// divide its calls evenly. So endpoints of equal weight form a locality, unless they have an
    /// id.
    Either,
    /// The ring hash of gRPC multiplies both weights. Newer versions first divide the weight of the
    /// endpoint by the sum in its locality. Old and new versions agree if a group is one locality,
    /// or if each locality has one endpoint of weight 1.
    Product,
}

/// The endpoints of a group, and of the groups that take its calls while the client cannot connect
/// to any of them. `tiers` has the group's own endpoints first. An address is used in the first
/// tier that has it.
pub fn endpoints(cluster: &str, tiers: &[Vec<Member<'_>>], weighting: Weighting) -> Resource {
    // gRPC rejects duplicate addresses and gaps between priorities. So each address is used once,
    // and a tier that is left empty gets no priority.
    let mut seen = BTreeSet::new();
    let mut endpoints = Vec::new();
    let mut priority = 0;
    for tier in tiers {
        let mut localities: BTreeMap<LocalityKey<'_>, Vec<&Member<'_>>> = BTreeMap::new();
        for member in tier.iter().filter(|member| seen.insert(member.address)) {
            let key = LocalityKey::new(member, weighting);
            localities.entry(key).or_default().push(member);
        }

        if !localities.is_empty() {
            let build = |(key, members): (_, Vec<_>)| locality(key, &members, priority, weighting);
            endpoints.extend(localities.into_iter().map(build));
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

/// A cluster without endpoints.
pub fn no_endpoints(cluster: &str) -> Resource {
    endpoints(cluster, &[], Weighting::Either)
}

/// What the endpoints of a locality have in common. Keys that differ have different names, because
/// gRPC clients reject a duplicate.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct LocalityKey<'a> {
    group: &'a str,
    zone: &'a str,
    members: Members<'a>,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Members<'a> {
    All,
    /// With this capacity, at this step of their slow start.
    Equal(u32, Option<u32>),
    Instance(&'a str),
}

impl<'a> LocalityKey<'a> {
    fn new(member: &Member<'a>, weighting: Weighting) -> LocalityKey<'a> {
        let (zone, members) = match (member.id, weighting) {
            (Some(id), _) => (member.zone, Members::Instance(id)),
            (None, Weighting::Either) => {
                (member.zone, Members::Equal(member.capacity, member.step))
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
            Members::Equal(capacity, None) => format!("capacity-{capacity}"),
            Members::Equal(capacity, Some(step)) => format!("capacity-{capacity}-step-{step}"),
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
    let is_all = key.members == Members::All;
    let has_endpoint_weights = is_all || weighting == Weighting::Either;
    let endpoints = members.iter().map(|member| {
        let hostname = if member.has_host_name {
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

    let sum = members
        .iter()
        .map(|member| member.weight)
        .fold(0, u32::saturating_add);

    LocalityLbEndpoints {
        locality: Some(Locality {
            // Load reports have the locality, which names the group and the instance that answered.
            region: key.group.to_owned(),
            zone: key.zone.to_owned(),
            sub_zone: key.sub_zone(),
        }),
        lb_endpoints: endpoints.collect(),
        load_balancing_weight: Some(if is_all { 1 } else { sum }),
        priority,
    }
}
