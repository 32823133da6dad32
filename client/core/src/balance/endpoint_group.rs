//! Load balancing across the connected endpoints within a group.

use std::sync::Arc;
use std::time::Instant;

use rand::{Rng, RngExt};

use crate::balance::endpoint_stats::EndpointStats;
use crate::balance::fallback::{Candidate, CandidateGroup};
use crate::balance::locality::{LocalityWeights, Tier};
use crate::balance::maglev::Table;
use crate::balance::picker_config::PickerConfig;
use crate::balance::picker_state::EndpointGroupState;
use crate::balance::weighted_round_robin::WeightedItem;
use crate::policy::Balancing;
use crate::sticky::StickyKey;

/// How many unavailable endpoints round robin skips before the picker scans the whole group
/// instead. The schedule can include endpoints that have disconnected since the picker was built.
const TURNS_SKIPPED_MAX: usize = 8;

/// How many endpoints to pick as candidates for a retry, which goes to the least loaded of them.
/// With five picks, even if half the group is hung, only about one retry in a thousand goes to a
/// hung endpoint.
const PICKS_PER_RETRY: usize = 5;

/// Latencies within this factor of each other only decide close calls, which keeps long-lived
/// streams evenly spread.
const LATENCY_TOLERANCE: f64 = 2.0;

/// The largest difference in in-flight requests that counts as a close call.
const CLOSE_CALL_REQUESTS: f64 = 3.0;

/// How far an endpoint's error rate may exceed its peer's before it counts against it.
pub(crate) const ERROR_TOLERANCE: f64 = 0.05;

/// How steeply errors count against an endpoint. An error rate 10 points above its peer's doubles
/// its cost, and 50 points multiplies it by 64.
const ERROR_EXPONENT: i32 = 6;

/// Sentinel for a hash table entry whose endpoint isn't currently in rotation.
const NO_ENDPOINT: u16 = u16::MAX;

/// The endpoints that serve a group's traffic.
#[derive(Debug)]
pub(crate) struct EndpointGroup<T> {
    name: Arc<str>,
    endpoints: Box<[GroupEndpoint<T>]>,
    /// Endpoints in the caller's zone, or all endpoints if zone-aware routing is off.
    local: Tier,
    /// Endpoints that receive the traffic that exceeds the local tier's capacity.
    spillover: Option<Tier>,
    /// Fraction of traffic sent to `local`, from 0 to 1.
    local_share: f64,
    consistent_hash: Option<ConsistentHash>,
}

#[derive(Debug)]
struct GroupEndpoint<T> {
    target: T,
    stats: Arc<EndpointStats>,
    /// Capacity relative to the group's average.
    relative_capacity: f64,
}

#[derive(Debug)]
struct ConsistentHash {
    /// Includes disconnected endpoints, so that connection changes don't reshuffle keys.
    table: Arc<Table>,
    /// Maps the table's endpoint indexes to indexes in [`EndpointGroup::endpoints`].
    endpoints: Box<[u16]>,
}

/// An endpoint's role in zone-aware routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Locality {
    /// Receives in-zone traffic. Every endpoint is local when zone-aware routing is off.
    Local,
    /// Receives traffic that exceeds the capacity of the caller's zone.
    Spillover,
    /// Receives traffic only when the preferred endpoints are unavailable.
    Unused,
}

// === impl EndpointGroup ===

impl<T> EndpointGroup<T> {
    pub(crate) fn new(
        group: CandidateGroup<T>,
        config: &PickerConfig<'_>,
        state: &mut EndpointGroupState,
        rng: &mut impl Rng,
    ) -> Self {
        let name = Arc::clone(&group.name);

        // The hash table and zone list include every candidate, even those out of rotation.
        let table_endpoints: Option<Vec<WeightedItem>> = match config.balancing {
            Balancing::ConsistentHash => {
                Some(group.candidates.iter().map(weigh_by_capacity).collect())
            }
            Balancing::LeastLoaded | Balancing::RoundRobin => None,
        };
        let zones: Vec<Arc<str>> = match config.zone {
            Some(_) => group
                .candidates
                .iter()
                .map(|candidate| Arc::clone(&candidate.zone))
                .collect(),
            None => Vec::new(),
        };

        // Scale capacities for slow start only after choosing the endpoints in rotation.
        // `into_active` needs the unscaled capacities, or slow start could trigger panic mode. The
        // hash table needs them too, or every slow start step would remap keys.
        let mut endpoints = group.into_active();
        for (_, candidate) in &mut endpoints {
            candidate.capacity *= candidate.slow_start_step;
        }

        let weights = match config.zone {
            Some(zone) => LocalityWeights::by_zone(zone, zones.into_iter(), &mut endpoints),
            None => LocalityWeights::by_capacity(&endpoints),
        };

        let mut build_tier = |first: usize, weights: Vec<u32>, schedule: &mut _| {
            let items = endpoints[first..]
                .iter()
                .zip(weights)
                .map(|((_, candidate), weight)| WeightedItem {
                    id_hash: candidate.id_hash,
                    weight,
                })
                .collect();
            Tier::new(first, items, config.balancing, schedule, rng)
        };
        let spillover_from = weights.local.len();
        let local = build_tier(0, weights.local, &mut state.local);
        let spillover = (!weights.spillover.is_empty())
            .then(|| build_tier(spillover_from, weights.spillover, &mut state.spillover));

        let consistent_hash = table_endpoints
            .map(|candidates| ConsistentHash::new(candidates, &endpoints, &mut state.table));

        Self {
            name,
            endpoints: into_group_endpoints(endpoints),
            local,
            spillover,
            local_share: weights.local_share,
            consistent_hash,
        }
    }

    pub(crate) fn name(&self) -> &Arc<str> {
        &self.name
    }

    pub(crate) fn hashes_keys(&self) -> bool {
        self.consistent_hash.is_some()
    }

    /// Returns each endpoint with its role in zone-aware routing.
    pub(crate) fn localities(&self) -> impl Iterator<Item = (&T, Locality)> {
        let locality = |position| match &self.spillover {
            _ if self.local.contains(position) => Locality::Local,
            Some(spillover) if spillover.contains(position) => Locality::Spillover,
            _ => Locality::Unused,
        };
        self.endpoints
            .iter()
            .enumerate()
            .map(move |(position, endpoint)| (&endpoint.target, locality(position)))
    }

    /// Picks an endpoint that is connected, has a free stream and satisfies `accepts`.
    pub(crate) fn pick(
        &self,
        key: Option<&StickyKey>,
        accepts: impl Fn(&T) -> bool,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<&T> {
        let picked = self.pick_endpoint(key, &accepts, now, rng)?;
        Some(&picked.target)
    }

    /// Returns the best of several picks, for a retry or hedge.
    pub(crate) fn pick_for_retry(
        &self,
        key: Option<&StickyKey>,
        accepts: impl Fn(&T) -> bool,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<&T> {
        let mut best = self.pick_endpoint(key, &accepts, now, rng)?;
        for _ in 1..PICKS_PER_RETRY {
            let other = self.pick_endpoint(key, &accepts, now, rng)?;
            best = less_loaded(best, other, now);
        }
        Some(&best.target)
    }

    fn pick_endpoint(
        &self,
        key: Option<&StickyKey>,
        accepts: impl Fn(&T) -> bool,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<&GroupEndpoint<T>> {
        let accepts = |endpoint: &GroupEndpoint<T>| {
            endpoint.stats.is_available() && accepts(&endpoint.target)
        };

        let picked = match (&self.consistent_hash, key, &self.spillover) {
            (Some(hash), Some(key), _) => hash
                .preferences(key)
                .filter_map(|position| self.endpoints.get(position))
                .find(|endpoint| accepts(endpoint)),
            (_, _, Some(spillover)) if !rng.random_bool(self.local_share) => {
                self.pick_from(spillover, accepts, now, rng)
            }
            _ => self.pick_from(&self.local, accepts, now, rng),
        };

        // The strategies above consider only a few endpoints, so scan the rest before giving up.
        picked.or_else(|| self.pick_any(accepts, rng))
    }

    fn pick_from(
        &self,
        tier: &Tier,
        accepts: impl Fn(&GroupEndpoint<T>) -> bool,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<&GroupEndpoint<T>> {
        let accepted = |position| {
            self.endpoints
                .get(position)
                .filter(|endpoint| accepts(endpoint))
        };

        if tier.is_round_robin() {
            return (0..TURNS_SKIPPED_MAX).find_map(|_| accepted(tier.next_turn()?));
        }

        let (first, second) = tier.sample_two(rng)?;
        match (accepted(first), accepted(second)) {
            (Some(first), Some(second)) => Some(less_loaded(first, second, now)),
            (first, second) => first.or(second),
        }
    }

    /// Scans from a random index and returns the first accepted endpoint, ignoring tier and load.
    fn pick_any(
        &self,
        accepts: impl Fn(&GroupEndpoint<T>) -> bool,
        rng: &mut impl Rng,
    ) -> Option<&GroupEndpoint<T>> {
        let start = rng.random_range(0..=self.endpoints.len());
        let (before, from) = self.endpoints.split_at(start);
        from.iter().chain(before).find(|endpoint| accepts(endpoint))
    }
}

/// Returns the endpoint expected to serve a new request sooner, or `first` on a tie.
///
/// The estimate combines in-flight requests per unit of capacity, latency and errors.
fn less_loaded<'a, T>(
    first: &'a GroupEndpoint<T>,
    second: &'a GroupEndpoint<T>,
    now: Instant,
) -> &'a GroupEndpoint<T> {
    // Failing fast makes an endpoint look idle, so one with more errors never takes a request from
    // another. Since `first` is a random pick, that caps its share at what round robin would give.
    let errors = &second.stats.error_rate;
    let excess_errors = errors.excess_over(&first.stats.error_rate, now);
    if excess_errors > ERROR_TOLERANCE {
        return first;
    }

    // The one with fewer errors takes extra traffic until it starts to queue. Beyond that, its
    // requests would time out too, and more would be lost than with round robin.
    let should_divert =
        excess_errors < -ERROR_TOLERANCE && second.stats.latency().accepts_extra_traffic(now);
    let error_factor = if should_divert {
        (1.0 + excess_errors).powi(ERROR_EXPONENT)
    } else {
        1.0
    };

    let latency = |endpoint: &GroupEndpoint<T>| endpoint.stats.expected_latency(now);
    let latency_ratio = match (latency(first), latency(second)) {
        // Errors may be the only reason that `first` is faster.
        (Some(first), Some(second)) if should_divert => second.div_duration_f64(first).min(1.0),
        (Some(first), Some(second)) => second.div_duration_f64(first),
        _ => 1.0,
    };
    let is_similar = (1.0 / LATENCY_TOLERANCE..=LATENCY_TOLERANCE).contains(&latency_ratio);

    let queue = |endpoint: &GroupEndpoint<T>| {
        f64::from(endpoint.stats.in_flight()) / endpoint.relative_capacity
    };
    let (first_queue, second_queue) = (queue(first), queue(second));

    // At low request rates, a small random difference would send all traffic to one endpoint.
    let is_idle = first_queue + second_queue == 0.0;
    if is_idle && is_similar && error_factor >= 1.0 / LATENCY_TOLERANCE {
        return first;
    }

    // The ratio is squared because an average understates the tail of an endpoint that queues.
    let is_close_call = !is_idle && (first_queue - second_queue).abs() <= CLOSE_CALL_REQUESTS;
    let slowdown = if is_similar && !is_close_call {
        1.0
    } else {
        latency_ratio * latency_ratio
    };

    // Add 1 for the new request, so that the factors still matter when an endpoint is idle.
    if (second_queue + 1.0) * slowdown * error_factor < first_queue + 1.0 {
        second
    } else {
        first
    }
}

/// Converts the candidates in rotation, expressing each capacity relative to their average.
fn into_group_endpoints<T>(active: Vec<(usize, Candidate<T>)>) -> Box<[GroupEndpoint<T>]> {
    let total_capacity: f64 = active
        .iter()
        .map(|(_, candidate)| f64::from(candidate.capacity))
        .sum();
    let average_capacity = total_capacity / active.len().max(1) as f64;

    active
        .into_iter()
        .map(|(_, candidate)| GroupEndpoint {
            relative_capacity: f64::from(candidate.capacity) / average_capacity,
            stats: candidate.stats,
            target: candidate.target,
        })
        .collect()
}

fn weigh_by_capacity<T>(candidate: &Candidate<T>) -> WeightedItem {
    WeightedItem {
        id_hash: candidate.id_hash,
        weight: candidate.capacity,
    }
}

// === impl ConsistentHash ===

impl ConsistentHash {
    /// Builds the lookup from every candidate, weighted by capacity.
    ///
    /// `active` lists the endpoints in rotation, each with its index in `candidates`.
    fn new<T>(
        candidates: Vec<WeightedItem>,
        active: &[(usize, Candidate<T>)],
        table: &mut Option<Arc<Table>>,
    ) -> Self {
        let mut endpoints = vec![NO_ENDPOINT; candidates.len()];
        for (position, (candidate_position, _)) in active.iter().enumerate() {
            endpoints[*candidate_position] = position.try_into().unwrap_or(NO_ENDPOINT);
        }
        Self {
            table: Table::reuse_or_rebuild(table, candidates),
            endpoints: endpoints.into(),
        }
    }

    /// Returns endpoint indexes in order of preference for `key`.
    fn preferences(&self, key: &StickyKey) -> impl Iterator<Item = usize> {
        let positions = self.table.preferences(key.hash());
        positions.filter_map(|position| Some(usize::from(*self.endpoints.get(position)?)))
    }
}
