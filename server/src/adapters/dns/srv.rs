//! Selects and weights the SRV records for a response.
//!
//! A response may only have room for some of a service's instances, in which case the weights are
//! adjusted to preserve each group's share of traffic. Selection is deterministic for a given view
//! and client, so a client gets the same records from every replica.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hickory_server::proto::rr::Name;
use trimtab_registry::instance::Instance;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::adapters::dns::query::{ZONE, address_label};

/// Maximum number of SRV records in a response.
pub const TARGETS_MAX: usize = 128;

/// Size of an SRV record excluding its target: the compressed name, type, class, TTL, length,
/// priority, weight and port.
const RECORD_BYTES: usize = 18;

/// The granularity of SRV weights.
///
/// HAProxy divides each weight by 256 and rounds up. To limit the rounding error, all but one of a
/// group's weights are multiples of this value.
const WEIGHT_STEP: u64 = 256;

/// SRV weights are scaled so that the largest in a response has this value. Large weights minimize
/// rounding error.
const WEIGHT_MAX: u64 = 255 * WEIGHT_STEP;

/// Target of an SRV record.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Target {
    pub host: Name,
    pub port: u16,
    /// The host's IP address, or `None` if the instance registered with a hostname.
    pub address: Option<IpAddr>,
}

/// An instance that is eligible for inclusion in a response.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) target: Target,
    pub(super) capacity: u64,
    address_hash: u64,
    record_bytes: usize,
}

/// The client that a response is built for.
#[derive(Clone, Copy, Debug)]
pub struct Recipient {
    pub address: IpAddr,
    /// Space available for records in the response, in bytes.
    pub bytes_available: usize,
}

/// The SRV records selected for a response.
#[derive(Debug, PartialEq)]
pub struct Selection {
    /// Each target and its SRV weight.
    pub targets: Vec<(Target, u16)>,
    /// Whether any records were omitted for lack of space.
    pub is_truncated: bool,
}

/// A group and the number of records allocated to it.
struct Allocation<'a> {
    weight: u64,
    candidates: &'a [Candidate],
    count: usize,
}

/// A group's weight and the instances chosen to represent it.
struct ChosenGroup<'a> {
    weight: f64,
    members: Vec<&'a Candidate>,
}

/// Selects the SRV records for `recipient`, given each group's weight and instances.
pub(super) fn select<'a>(
    groups: impl Iterator<Item = (u64, &'a [Candidate])>,
    recipient: Recipient,
) -> Selection {
    let mut groups: Vec<Allocation<'_>> = groups
        .filter(|(weight, candidates)| *weight > 0 && !candidates.is_empty())
        .map(|(weight, candidates)| Allocation {
            weight,
            candidates,
            count: 0,
        })
        .collect();

    let candidates = || groups.iter().flat_map(|group| group.candidates);
    let record_bytes_max = candidates().map(|candidate| candidate.record_bytes).max();
    let desired = candidates().count().min(TARGETS_MAX);
    let count = desired.min(recipient.bytes_available / record_bytes_max.unwrap_or(RECORD_BYTES));
    allocate(&mut groups, count);

    let client_hash = match recipient.address.to_canonical() {
        IpAddr::V4(address) => xxh3_64(&address.octets()),
        IpAddr::V6(address) => xxh3_64(&address.octets()),
    };

    let chosen: Vec<_> = groups
        .iter()
        .filter(|group| group.count > 0)
        .map(|group| ChosenGroup {
            weight: group.weight as f64,
            members: group.choose(client_hash),
        })
        .collect();
    Selection {
        targets: assign_weights(&chosen),
        is_truncated: count < desired,
    }
}

/// Apportions `count` records among the groups using Adams's method.
///
/// Every group first gets one record, in descending order of weight. Each remaining record goes to
/// the group with the highest weight per record.
fn allocate(groups: &mut [Allocation<'_>], count: usize) {
    let priority = |group: &Allocation<'_>| {
        // Fixed-point division with 16 fractional bits. Groups with no records yet take priority.
        let weight_per_record = (group.weight << 16).checked_div(group.count as u64);
        (weight_per_record.unwrap_or(u64::MAX), group.weight)
    };
    for _ in 0..count {
        let open = groups
            .iter_mut()
            .filter(|group| group.count < group.candidates.len());
        if let Some(group) = open.max_by_key(|group| priority(group)) {
            group.count += 1;
        }
    }
}

/// Distributes each group's weight among its selected instances in proportion to capacity.
fn assign_weights(groups: &[ChosenGroup<'_>]) -> Vec<(Target, u16)> {
    // Compute exact weights first, to find the factor that scales the largest to `WEIGHT_MAX`.
    // Instances with the same address share a record, so their weights are summed.
    let mut exact: BTreeMap<&Target, f64> = BTreeMap::new();
    for ChosenGroup { weight, members } in groups {
        let per_capacity = weight / total_capacity(members) as f64;
        for candidate in members {
            *exact.entry(&candidate.target).or_default() +=
                per_capacity * candidate.capacity as f64;
        }
    }
    let scale = WEIGHT_MAX as f64 / exact.into_values().fold(0.0, f64::max);

    let mut weights: BTreeMap<&Target, u64> = BTreeMap::new();
    for ChosenGroup { weight, members } in groups {
        let weight = (weight * scale).round() as u64;
        let total = total_capacity(members);
        // Round the running total rather than each instance's weight, so that the results still add
        // up to the group's weight.
        let up_to = |capacity: u64| {
            let rounded = (capacity * weight / total).next_multiple_of(WEIGHT_STEP);
            rounded.min(weight)
        };
        let mut capacity_before = 0;
        for candidate in members {
            let part = up_to(capacity_before + candidate.capacity) - up_to(capacity_before);
            *weights.entry(&candidate.target).or_default() += part;
            capacity_before += candidate.capacity;
        }
    }

    weights
        .into_iter()
        .filter(|(_, weight)| *weight > 0)
        .map(|(target, weight)| (target.clone(), u16::try_from(weight).unwrap_or(u16::MAX)))
        .collect()
}

fn total_capacity(candidates: &[&Candidate]) -> u64 {
    candidates.iter().map(|candidate| candidate.capacity).sum()
}

impl<'a> Allocation<'a> {
    /// Picks instances for a client using rendezvous hashing, so that adding or removing an
    /// instance changes at most one pick.
    fn choose(&self, client_hash: u64) -> Vec<&'a Candidate> {
        let rank = |candidate: &Candidate| {
            xxh3_64_with_seed(&candidate.address_hash.to_le_bytes(), client_hash)
        };
        let mut ranked: Vec<_> = self
            .candidates
            .iter()
            .map(|candidate| (rank(candidate), candidate))
            .collect();

        if self.count < ranked.len() {
            ranked.select_nth_unstable_by_key(self.count, |(rank, _)| *rank);
            ranked.truncate(self.count);
        }
        ranked.sort_unstable_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, candidate)| candidate).collect()
    }
}

impl Candidate {
    /// Returns `None` if the instance's hostname isn't a valid DNS name.
    pub(super) fn from_instance(instance: &Instance) -> Option<Candidate> {
        let target = Target::from_instance(instance)?;
        // SRV targets aren't compressed (RFC 2782). Each label has a one-byte length prefix, and a
        // zero byte terminates the name.
        let labels: usize = target.host.iter().map(|label| 1 + label.len()).sum();

        Some(Candidate {
            target,
            capacity: u64::from(instance.capacity()),
            address_hash: xxh3_64(instance.address().as_str().as_bytes()),
            record_bytes: RECORD_BYTES + labels + 1,
        })
    }
}

impl Target {
    /// Returns `None` if the instance's hostname isn't a valid DNS name.
    fn from_instance(instance: &Instance) -> Option<Target> {
        if let Some(numeric) = instance.address().socket_addr() {
            let host = format!("{}.{ZONE}.", address_label(numeric.ip()));
            return Some(Target {
                host: Name::from_ascii(host).ok()?,
                port: numeric.port(),
                address: Some(numeric.ip()),
            });
        }

        let address = instance.address().to_string();
        let (host, port) = address.rsplit_once(':')?;
        Some(Target {
            host: Name::from_ascii(format!("{}.", host.trim_end_matches('.'))).ok()?,
            port: port.parse().ok()?,
            address: None,
        })
    }
}
