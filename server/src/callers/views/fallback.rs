//! Server-side fallback: decides which groups and instances receive xDS and DNS traffic.
//!
//! These callers follow weights and addresses exactly, so requests to a group with no ready
//! instances would fail unless the registry redistributed its share. The client crate applies the
//! same rules to its own connections, in `balance/fallback.rs`.
//!
//! Traffic goes to the first level with a READY instance, in the order active, standby, dark,
//! retiring, remote. The policy can disable the levels after active. Rolled-back groups never
//! receive traffic.
//!
//! A SUSPECT instance may be dead or merely cut off from the registry. Suspects are presumed dead
//! unless a level has at least three and they make up more than half of its capacity, or nothing is
//! READY. In those cases, they keep receiving traffic until the registry removes them. Mass-expiry
//! protection uses the same thresholds by default.

use std::sync::Arc;

use trimtab_registry::destination::{Destination, Level};
use trimtab_registry::group::GroupState;
use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::GroupName;
use trimtab_registry::route::Route;
use trimtab_registry::view::ServiceView;

/// A group's SUSPECT instances get no traffic as long as at least `1 / PANIC_THRESHOLD_DIVISOR` of
/// the group's capacity is READY. The client crate uses the same threshold.
const PANIC_THRESHOLD_DIVISOR: u64 = 2;

/// A fallback level's SUSPECT instances are presumed alive if there are at least this many and they
/// make up more than half of the level's capacity.
const TRUSTED_SUSPECTS_MIN: usize = 3;

/// How a service's traffic is split among its groups after fallback.
#[derive(Debug)]
pub struct Coverage<'a> {
    /// The fallback level that is receiving traffic.
    pub level: Level,
    /// Whether SUSPECT instances are presumed alive.
    pub trusts_suspect: bool,
    /// All of the service's groups, sorted by name.
    pub groups: Vec<CoveredGroup<'a>>,
}

/// A group's effective weight and eligible instances.
#[derive(Debug)]
pub struct CoveredGroup<'a> {
    pub name: &'a GroupName,
    pub state: GroupState,
    /// The group's fallback level, or [`Level::Nothing`] if it was rolled back or the policy
    /// disables its level.
    pub level: Level,
    /// The group's effective weight relative to other groups. Weights only sum to 0 at
    /// [`Level::Nothing`].
    pub weight: u32,
    /// Instances eligible for traffic, sorted by ID.
    pub members: Vec<&'a Arc<Instance>>,
    /// Capacity of the group's READY instances.
    pub ready_capacity: u64,
    /// Capacity of the group's READY and SUSPECT instances.
    pub capacity: u64,
}

impl Coverage<'_> {
    /// Computes coverage using all of a view's instances.
    pub fn new(view: &ServiceView) -> Coverage<'_> {
        Coverage::among(view, |_| true)
    }

    /// Computes coverage using only the instances that callers can reach.
    pub fn among(view: &ServiceView, is_reachable: impl Fn(&Instance) -> bool) -> Coverage<'_> {
        let route = view.effective_route();
        let mut groups: Vec<CoveredGroup<'_>> = view
            .groups
            .iter()
            .map(|(name, state)| CoveredGroup::new(name, *state, route))
            .collect();
        for instance in view
            .instances
            .iter()
            .filter(|instance| is_reachable(instance))
        {
            let index = groups.binary_search_by(|group| group.name.cmp(instance.group()));
            if let Ok(index) = index {
                groups[index].add_instance(instance);
            }
        }

        // Presume that suspects are alive if nothing is READY, or if there are so many that they've
        // probably just lost contact with the registry.
        let ready_level = first_level(&groups, |group| group.ready_capacity);
        let level_with_suspects = first_level(&groups, |group| group.capacity);
        let trusts_suspect =
            ready_level == Level::Nothing || should_trust_suspects(&groups, level_with_suspects);
        let level = if trusts_suspect {
            level_with_suspects
        } else {
            ready_level
        };

        for group in &mut groups {
            let capacity = if trusts_suspect {
                group.capacity
            } else {
                group.ready_capacity
            };
            group.weight = match level {
                Level::Nothing => 0,
                _ if group.level != level || capacity == 0 => 0,
                Level::Weighted => route.weights.get(group.name),
                // Fallback groups have no weights, so split traffic by capacity.
                _ => u32::try_from(capacity).unwrap_or(u32::MAX),
            };
            group.exclude_suspects();
        }

        Coverage {
            level,
            trusts_suspect,
            groups,
        }
    }
}

impl<'a> CoveredGroup<'a> {
    fn new(name: &'a GroupName, state: GroupState, route: &Route) -> CoveredGroup<'a> {
        CoveredGroup {
            name,
            state,
            level: Level::new(state, route.weights.get(name), route.policy.fallback),
            weight: 0,
            members: Vec::new(),
            ready_capacity: 0,
            capacity: 0,
        }
    }

    fn add_instance(&mut self, instance: &'a Arc<Instance>) {
        let capacity = u64::from(instance.capacity());
        match instance.status() {
            Status::Ready => self.ready_capacity += capacity,
            Status::Suspect => {}
            Status::Starting | Status::Draining => return,
        }
        self.capacity += capacity;
        self.members.push(instance);
    }

    /// Excludes SUSPECT instances if the READY ones can handle the group's traffic.
    fn exclude_suspects(&mut self) {
        if self.ready_capacity * PANIC_THRESHOLD_DIVISOR >= self.capacity {
            self.members
                .retain(|instance| instance.status() == Status::Ready);
        }
    }
}

/// Returns the most preferred fallback level that has any capacity.
fn first_level(groups: &[CoveredGroup<'_>], capacity: impl Fn(&CoveredGroup<'_>) -> u64) -> Level {
    let with_capacity = groups.iter().filter(|group| capacity(group) > 0);
    Destination::among(with_capacity.map(|group| (group, group.level))).level
}

/// Returns whether a fallback level has so many SUSPECT instances that a network partition is the
/// likely cause.
fn should_trust_suspects(groups: &[CoveredGroup<'_>], level: Level) -> bool {
    let groups_at_level = || groups.iter().filter(|group| group.level == level);
    let members = groups_at_level().flat_map(|group| &group.members);
    let suspect = members
        .filter(|instance| instance.status() == Status::Suspect)
        .count();
    let ready: u64 = groups_at_level().map(|group| group.ready_capacity).sum();
    let capacity: u64 = groups_at_level().map(|group| group.capacity).sum();
    suspect >= TRUSTED_SUSPECTS_MIN && ready * 2 < capacity
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
