//! Fake endpoints and groups for tests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use xxhash_rust::xxh3::xxh3_64;

use crate::balance::endpoint::Connection;
use crate::balance::endpoint_set::EndpointSet;
use crate::balance::endpoint_stats::{ConnectionState, EndpointStats};
use crate::balance::fallback::{Candidate, CandidateGroup};
use crate::balance::picker::Picker;
use crate::balance::picker_config::PickerConfig;
use crate::balance::picker_state::PickerState;
use crate::caller_info::CallerInfo;
use crate::load_report::Loads;
use crate::policy::Balancing;
use crate::view::GroupState;

/// A connection whose state is controlled by the test.
#[derive(Debug)]
pub(crate) struct FakeConnection {
    address: Arc<str>,
    stats: Arc<EndpointStats>,
}

impl FakeConnection {
    pub(crate) fn new(address: &Arc<str>, state: ConnectionState) -> Arc<Self> {
        let stats = EndpointStats::default();
        stats.set_state(state);
        Arc::new(Self {
            address: Arc::clone(address),
            stats: Arc::new(stats),
        })
    }

    pub(crate) fn connected(address: &Arc<str>, _: Option<&Arc<str>>) -> Arc<Self> {
        Self::new(address, ConnectionState::Connected)
    }
}

impl Connection for FakeConnection {
    fn address(&self) -> &Arc<str> {
        &self.address
    }

    fn stats(&self) -> &Arc<EndpointStats> {
        &self.stats
    }

    fn retry_now(&self) {}

    fn close(&self) {}
}

/// Per-service connection limit for test callers.
pub(crate) const CONNECTIONS_MAX: usize = 100;

/// Creates an empty endpoint set for a caller in `zone`.
pub(crate) fn endpoint_set(zone: &str, now: Instant) -> EndpointSet<FakeConnection> {
    let caller = CallerInfo {
        id: "test".into(),
        secret: 0,
        name: String::new(),
        zone: zone.into(),
        connections_max: CONNECTIONS_MAX,
        instance_metrics: false,
        reads_bodies: true,
        part_of: String::new(),
    };
    let loads = Arc::new(Loads::new(&"catalog".into()));
    EndpointSet::new(Arc::new(caller), loads, now)
}

#[derive(Debug, Clone)]
pub(crate) struct FakeEndpoint {
    pub(crate) group: &'static str,
    pub(crate) number: usize,
    pub(crate) stats: Arc<EndpointStats>,
}

fn candidate(
    group: &'static str,
    number: usize,
    state: ConnectionState,
) -> Candidate<FakeEndpoint> {
    let stats = Arc::new(EndpointStats::default());
    stats.set_state(state);
    Candidate {
        stats: Arc::clone(&stats),
        id_hash: xxh3_64(&number.to_le_bytes()),
        zone: "".into(),
        target: FakeEndpoint {
            group,
            number,
            stats,
        },
        capacity: 100,
        slow_start_step: super::slow_start::STEPS,
        is_ready: true,
        is_ejected: false,
        state,
    }
}

pub(crate) fn group(
    name: &'static str,
    state: GroupState,
    weight: u32,
    endpoints: &[ConnectionState],
) -> CandidateGroup<FakeEndpoint> {
    let endpoints = endpoints.iter().enumerate();
    CandidateGroup {
        name: name.into(),
        state,
        weight,
        candidates: endpoints
            .map(|(number, state)| candidate(name, number, *state))
            .collect(),
    }
}

pub(crate) fn rng() -> SmallRng {
    SmallRng::seed_from_u64(11)
}

pub(crate) fn config(balancing: Balancing) -> PickerConfig<'static> {
    PickerConfig {
        fallback: crate::policy::FallbackPolicy::Standby,
        balancing,
        zone: None,
        bucket_order: &[],
    }
}

pub(crate) fn picker(groups: Vec<CandidateGroup<FakeEndpoint>>) -> Picker<FakeEndpoint> {
    let config = config(Balancing::LeastLoaded);
    Picker::new(groups, &config, &mut PickerState::default(), &mut rng())
}

/// Picks from `group` with no sticky key or filter.
pub(crate) fn pick<'a>(
    picker: &'a Picker<FakeEndpoint>,
    group: usize,
    rng: &mut SmallRng,
) -> Option<&'a FakeEndpoint> {
    picker.pick(group, None, |_| true, Instant::now(), rng)
}

/// Makes `requests` picks and returns how many went to each group.
pub(crate) fn requests_by_group(
    picker: &Picker<FakeEndpoint>,
    requests: usize,
) -> BTreeMap<&'static str, usize> {
    let mut rng = rng();
    let mut counts = BTreeMap::new();
    for _ in 0..requests {
        let group = picker.next_group().unwrap();
        let endpoint = pick(picker, group, &mut rng).unwrap();
        assert!(endpoint.stats.is_connected());
        *counts.entry(endpoint.group).or_default() += 1;
    }
    counts
}
