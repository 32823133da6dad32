//! Decides which groups receive traffic, falling back to unweighted groups when every weighted
//! group is unreachable.

use std::fmt;
use std::sync::Arc;

use crate::balance::endpoint_stats::{ConnectionState, EndpointStats};
use crate::policy::FallbackPolicy;
use crate::view::GroupState;

/// 100 percent in basis points.
const TOTAL_BASIS_POINTS: u64 = 10_000;

/// Sets the panic threshold to 50%, as in Envoy.
///
/// When preferred endpoints (ready and not ejected) make up less than half of a group's connected
/// capacity, the group enters panic mode and uses every connected endpoint.
const PANIC_DIVISOR: u64 = 2;

/// An endpoint that is eligible for traffic.
#[derive(Debug)]
pub(crate) struct Candidate<T> {
    pub(crate) target: T,
    pub(crate) stats: Arc<EndpointStats>,
    /// Hash of the instance ID, stable across processes.
    pub(crate) id_hash: u64,
    pub(crate) zone: Arc<str>,
    /// Always at least 1.
    pub(crate) capacity: u32,
    /// Capacity multiplier, which ramps from 1 to [`STEPS`](super::slow_start::STEPS).
    pub(crate) slow_start_step: u32,
    /// False if the instance is suspect, or was retained after a view dropped it.
    pub(crate) is_ready: bool,
    pub(crate) is_ejected: bool,
    pub(crate) state: ConnectionState,
}

/// A group and its eligible endpoints.
#[derive(Debug)]
pub(crate) struct CandidateGroup<T> {
    pub(crate) name: Arc<str>,
    pub(crate) state: GroupState,
    /// The weight in basis points.
    pub(crate) weight: u32,
    pub(crate) candidates: Vec<Candidate<T>>,
}

/// A picker's fallback level, and the groups that are degraded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fallback {
    pub(crate) level: FallbackLevel,
    /// Weighted groups that are unreachable. Their traffic is redistributed to other groups.
    pub(crate) unreachable: Vec<Arc<str>>,
    /// Groups with so little healthy capacity that they also use ejected and suspect endpoints.
    pub(crate) in_panic: Vec<Arc<str>>,
}

/// The kind of group that is receiving traffic.
///
/// Levels are listed in order of preference. Traffic goes to the first level that has a reachable
/// group and is allowed by the route's policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FallbackLevel {
    /// Groups with weight in the route.
    Weighted,
    /// Groups that previously had weight.
    Standby,
    /// Groups that have never had weight.
    Dark,
    /// Groups that are being torn down.
    Retiring,
    /// Groups that an operator moved traffic away from.
    Withdrawn,
    /// Groups imported from another region.
    Remote,
    /// No eligible group is reachable.
    Nothing,
}

impl fmt::Display for FallbackLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Weighted => "routing to weighted groups",
            Self::Standby => "falling back to standby groups",
            Self::Dark => "falling back to dark groups",
            Self::Retiring => "falling back to retiring groups",
            Self::Withdrawn => "falling back to withdrawn groups",
            Self::Remote => "falling back to another region",
            Self::Nothing => "no instances available",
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

    /// Returns `true` if `group` receives traffic.
    pub(crate) fn uses<T>(&self, group: &CandidateGroup<T>) -> bool {
        self.level != FallbackLevel::Nothing && group.level() == self.level && group.is_reachable()
    }

    pub(crate) fn is_degraded(&self) -> bool {
        self.level != FallbackLevel::Weighted || !self.unreachable.is_empty()
    }
}

/// Returns the levels that `policy` allows, in order of preference.
fn allowed_levels(policy: FallbackPolicy) -> &'static [FallbackLevel] {
    use FallbackLevel::{Dark, Remote, Retiring, Standby, Weighted, Withdrawn};
    match policy {
        FallbackPolicy::None => &[Weighted],
        FallbackPolicy::Standby => &[Weighted, Standby, Retiring, Remote],
        FallbackPolicy::Dark => &[Weighted, Standby, Dark, Retiring, Withdrawn, Remote],
    }
}

/// Returns `true` if any endpoint that may receive traffic is connected, or could be soon.
pub(crate) fn should_wait<T>(groups: &[CandidateGroup<T>], policy: FallbackPolicy) -> bool {
    groups
        .iter()
        .filter(|group| allowed_levels(policy).contains(&group.level()))
        .flat_map(|group| &group.candidates)
        .any(|candidate| candidate.state != ConnectionState::Disconnected)
}

fn choose_level<T>(groups: &[CandidateGroup<T>], policy: FallbackPolicy) -> FallbackLevel {
    let is_reachable = |level: &FallbackLevel| {
        groups
            .iter()
            .any(|group| group.level() == *level && group.is_reachable())
    };
    allowed_levels(policy)
        .iter()
        .copied()
        .find(is_reachable)
        .unwrap_or(FallbackLevel::Nothing)
}

// === impl CandidateGroup ===

impl<T> CandidateGroup<T> {
    /// Returns `true` if any endpoint is connected or connecting.
    ///
    /// If endpoints that are still connecting were excluded, the first group to connect would
    /// briefly receive all the traffic.
    pub(crate) fn is_reachable(&self) -> bool {
        self.candidates
            .iter()
            .any(|candidate| candidate.state.is_reachable())
    }

    pub(crate) fn level(&self) -> FallbackLevel {
        match self.state {
            _ if self.weight > 0 => FallbackLevel::Weighted,
            GroupState::Retiring => FallbackLevel::Retiring,
            GroupState::Withdrawn => FallbackLevel::Withdrawn,
            GroupState::Remote => FallbackLevel::Remote,
            GroupState::Dark => FallbackLevel::Dark,
            GroupState::RolledBack => FallbackLevel::Nothing,
            GroupState::Standby | GroupState::Active => FallbackLevel::Standby,
        }
    }

    /// Returns `true` if the preferred endpoints' capacity is below the panic threshold.
    ///
    /// Panic mode only applies to a group with at least one ready, connected endpoint.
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

    /// Returns the endpoints to put in rotation, each with its index in `candidates`.
    ///
    /// Normally these are the connected endpoints that are ready and not ejected. In panic mode, or
    /// when none is ready, every connected endpoint is used.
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

    /// Returns the total capacity of the connected and connecting endpoints.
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

/// Returns weights for fallback groups, in basis points and proportional to capacity.
pub(crate) fn weights_by_capacity<T>(groups: &[CandidateGroup<T>]) -> Vec<u32> {
    let total: u64 = groups.iter().map(CandidateGroup::capacity).sum();
    let weight =
        |group: &CandidateGroup<T>| (group.capacity() * TOTAL_BASIS_POINTS / total.max(1)).max(1);
    groups.iter().map(|group| weight(group) as u32).collect()
}
