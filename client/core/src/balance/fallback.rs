//! Selects the groups that take calls: groups with weight, or other groups if none of these can be
//! reached.

use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use crate::balance::endpoint_stats::{ConnectionState, EndpointStats};
use crate::policy::FallbackPolicy;
use crate::view::GroupState;

/// 100 percent in basis points.
const TOTAL_BASIS_POINTS: u64 = 10_000;

/// An endpoint is preferred if it is READY and not ejected. If the preferred endpoints have less
/// than half of the connected capacity, the group is in panic: all connected endpoints take calls.
/// This is Envoy's panic threshold.
const PANIC_DIVISOR: u64 = 2;

/// An endpoint that may take calls.
#[derive(Debug)]
pub(crate) struct Candidate<T> {
    pub(crate) target: T,
    pub(crate) stats: Arc<EndpointStats>,
    /// The hash of the instance id. It is the same in every process.
    pub(crate) id_hash: u64,
    pub(crate) zone: Arc<str>,
    /// At least 1.
    pub(crate) capacity: u32,
    /// The part of its capacity that gets calls, from 1 to [`STEPS`](super::slow_start::STEPS).
    pub(crate) slow_start_step: u32,
    /// Whether the instance is READY. Otherwise it is SUSPECT, or retained after a view dropped it.
    pub(crate) is_ready: bool,
    pub(crate) is_ejected: bool,
    pub(crate) state: ConnectionState,
}

/// A group with the endpoints that may take its calls.
#[derive(Debug)]
pub(crate) struct CandidateGroup<T> {
    pub(crate) name: Arc<str>,
    pub(crate) state: GroupState,
    /// The weight in basis points.
    pub(crate) weight: u32,
    pub(crate) candidates: Vec<Candidate<T>>,
}

/// Which groups take calls, and which groups with weight cannot be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fallback {
    pub(crate) level: FallbackLevel,
    /// Groups with weight that cannot be reached. Other groups take their share.
    pub(crate) unreachable: Vec<Arc<str>>,
    /// Groups whose ejected and SUSPECT endpoints take calls too, because there are too few others.
    pub(crate) in_panic: Vec<Arc<str>>,
}

/// The kind of groups that takes the calls. A level is used if no group of the levels before it can
/// be reached, and the route's policy allows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum FallbackLevel {
    /// Groups with weight in the route.
    Weighted,
    /// Groups that had weight before.
    Standby,
    /// Groups that never had weight.
    Dark,
    /// Groups that are being torn down.
    Retiring,
    /// Groups with the instances of another region.
    Remote,
    /// No group can be reached.
    Nothing,
}

impl fmt::Display for FallbackLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Weighted => "calls go to groups with weight",
            Self::Standby => "calls go to groups that had weight before",
            Self::Dark => "calls go to groups that never had weight",
            Self::Retiring => "calls go to groups that are being torn down",
            Self::Remote => "calls go to another region",
            Self::Nothing => "no instance can take calls",
        })
    }
}

// === impl Fallback ===

impl Default for Fallback {
    fn default() -> Self {
        Self {
            level: FallbackLevel::Nothing,
            unreachable: Vec::new(),
            in_panic: Vec::new(),
        }
    }
}

impl Fallback {
    pub(crate) fn new<T>(groups: &[CandidateGroup<T>], policy: FallbackPolicy) -> Self {
        let names = |predicate: &dyn Fn(&CandidateGroup<T>) -> bool| -> Vec<Arc<str>> {
            groups
                .iter()
                .filter(|group| predicate(group))
                .map(|group| Arc::clone(&group.name))
                .collect()
        };

        let mut fallback = Self {
            level: choose_level(groups, policy),
            unreachable: names(&|group| group.weight > 0 && !group.is_reachable()),
            in_panic: Vec::new(),
        };
        fallback.in_panic = names(&|group| fallback.uses(group) && group.is_in_panic());
        fallback
    }

    /// Whether the group takes calls.
    pub(crate) fn uses<T>(&self, group: &CandidateGroup<T>) -> bool {
        self.level != FallbackLevel::Nothing && group.level() == self.level && group.is_reachable()
    }

    pub(crate) fn is_degraded(&self) -> bool {
        self.level != FallbackLevel::Weighted || !self.unreachable.is_empty()
    }
}

/// The levels that a policy allows, in order of preference.
fn levels(policy: FallbackPolicy) -> &'static [FallbackLevel] {
    use FallbackLevel::{Dark, Remote, Retiring, Standby, Weighted};
    match policy {
        FallbackPolicy::None => &[Weighted],
        FallbackPolicy::Standby => &[Weighted, Standby, Retiring, Remote],
        FallbackPolicy::Dark => &[Weighted, Standby, Dark, Retiring, Remote],
    }
}

/// Whether an endpoint that's allowed to receive traffic is connected, or may be soon.
pub(crate) fn should_wait<T>(groups: &[CandidateGroup<T>], policy: FallbackPolicy) -> bool {
    groups
        .iter()
        .filter(|group| levels(policy).contains(&group.level()))
        .flat_map(|group| &group.candidates)
        .any(|candidate| candidate.state != ConnectionState::Disconnected)
}

fn choose_level<T>(groups: &[CandidateGroup<T>], policy: FallbackPolicy) -> FallbackLevel {
    let is_reachable = |level: &FallbackLevel| {
        groups
            .iter()
            .any(|group| group.level() == *level && group.is_reachable())
    };
    levels(policy)
        .iter()
        .copied()
        .find(is_reachable)
        .unwrap_or(FallbackLevel::Nothing)
}

// === impl CandidateGroup ===

impl<T> CandidateGroup<T> {
    /// Whether an endpoint is connected or connecting. Connecting is brief, and counts because the
    /// first group to connect would otherwise receive all traffic.
    pub(crate) fn is_reachable(&self) -> bool {
        self.candidates
            .iter()
            .any(|candidate| candidate.state.is_reachable())
    }

    pub(crate) fn level(&self) -> FallbackLevel {
        match self.state {
            _ if self.weight > 0 => FallbackLevel::Weighted,
            GroupState::Retiring => FallbackLevel::Retiring,
            GroupState::Remote => FallbackLevel::Remote,
            GroupState::Dark => FallbackLevel::Dark,
            GroupState::RolledBack => FallbackLevel::Nothing,
            GroupState::Standby | GroupState::Active => FallbackLevel::Standby,
        }
    }

    /// Whether the preferred endpoints are too few to take all calls of the group. A group without
    /// a READY endpoint is not in panic.
    pub(crate) fn is_in_panic(&self) -> bool {
        let connected = || {
            self.candidates
                .iter()
                .filter(|candidate| candidate.is_connected())
        };
        let capacity = |candidate: &Candidate<T>| u64::from(candidate.capacity);

        let total: u64 = connected().map(capacity).sum();
        let preferred: u64 = connected()
            .filter(|candidate| candidate.is_preferred())
            .map(capacity)
            .sum();
        connected().any(|candidate| candidate.is_ready) && preferred * PANIC_DIVISOR < total
    }

    /// Returns the endpoints that take the group's calls, with their positions among all
    /// candidates. These are the connected endpoints that are preferred. If the group is in panic
    /// or has no READY endpoint, they are all connected endpoints.
    pub(crate) fn into_active(self) -> Vec<(usize, Candidate<T>)> {
        let any_ready = self
            .candidates
            .iter()
            .any(|candidate| candidate.is_ready && candidate.is_connected());
        let use_all = !any_ready || self.is_in_panic();

        self.candidates
            .into_iter()
            .enumerate()
            .filter(|(_, candidate)| {
                candidate.is_connected() && (use_all || candidate.is_preferred())
            })
            .collect()
    }

    /// The capacity of the endpoints that are connected or connecting.
    fn capacity(&self) -> u64 {
        self.candidates
            .iter()
            .filter(|candidate| candidate.state.is_reachable())
            .map(|candidate| u64::from(candidate.capacity))
            .sum()
    }
}

impl<T> Candidate<T> {
    fn is_connected(&self) -> bool {
        self.state == ConnectionState::Connected
    }

    fn is_preferred(&self) -> bool {
        self.is_ready && !self.is_ejected
    }
}

/// The weights for groups without weight in the route, in basis points: their shares of the
/// capacity.
pub(crate) fn weights_by_capacity<T>(groups: &[CandidateGroup<T>]) -> Vec<u32> {
    let total: u64 = groups.iter().map(CandidateGroup::capacity).sum();
    let weight =
        |group: &CandidateGroup<T>| (group.capacity() * TOTAL_BASIS_POINTS / total.max(1)).max(1);
    groups.iter().map(|group| weight(group) as u32).collect()
}
