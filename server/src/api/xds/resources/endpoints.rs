//! Builds the endpoints of clusters (EDS).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use trimtab_proto::xds::v1::{
    AssignmentPolicy, ClusterLoadAssignment, Endpoint, HealthStatus, LbEndpoint, Locality,
    LocalityLbEndpoints,
};

use super::{Resource, address};
use crate::api::xds::names::{self, Type};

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
    pub zone: &'a str,
    /// Relative weight within the group, from 1.
    pub capacity: u32,
}

/// The endpoints of a group, and of the groups that take its calls while the client cannot connect
/// to any of them. `tiers` has the group's own endpoints first. An address is used in the first
/// tier that has it.
///
/// Envoy uses the weight of each endpoint, gRPC clients that of each locality. So endpoints of
/// equal capacity form a locality, unless they have an id.
pub fn endpoints(cluster: &str, tiers: &[Vec<Member<'_>>]) -> Resource {
    // gRPC rejects duplicate addresses and gaps between priorities.
    let mut known = BTreeSet::new();
    let mut endpoints = Vec::new();
    let mut priority = 0;
    for tier in tiers {
        let mut localities: BTreeMap<LocalityKey<'_>, Vec<SocketAddr>> = BTreeMap::new();
        for member in tier.iter().filter(|member| known.insert(member.address)) {
            let locality =
                localities.entry((member.group, member.zone, member.capacity, member.id));
            locality.or_default().push(member.address);
        }
        if !localities.is_empty() {
            let localities = localities.into_iter();
            endpoints.extend(localities.map(|(key, addresses)| locality(key, priority, addresses)));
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

/// Group, zone, capacity and instance id.
type LocalityKey<'a> = (&'a str, &'a str, u32, Option<&'a str>);

fn locality(
    (group, zone, capacity, id): LocalityKey<'_>,
    priority: u32,
    addresses: Vec<SocketAddr>,
) -> LocalityLbEndpoints {
    let count = u32::try_from(addresses.len()).unwrap_or(u32::MAX);
    let endpoints = addresses.into_iter().map(|at| LbEndpoint {
        endpoint: Some(Endpoint {
            address: Some(address(at)),
        }),
        health_status: HealthStatus::Healthy.into(),
        load_balancing_weight: Some(capacity),
    });
    LocalityLbEndpoints {
        locality: Some(Locality {
            // Load reports have the locality, which names the group and the instance that answered.
            region: group.to_owned(),
            zone: zone.to_owned(),
            sub_zone: id.map_or_else(|| format!("capacity-{capacity}"), names::sub_zone),
        }),
        lb_endpoints: endpoints.collect(),
        load_balancing_weight: Some(capacity.saturating_mul(count)),
        priority,
    }
}
