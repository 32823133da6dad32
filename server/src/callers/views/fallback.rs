//! Decides which groups and instances of a service get its calls, for xDS and DNS (pure).
//!
//! Callers by xDS and DNS obey weights and addresses exactly. The calls of a
//! group without a ready instance would fail, so the registry gives them to
//! other groups first. The client crate has the same rule (`balance/fallback.rs` there),
//! and applies it to its own connections.
//!
//! Calls go to the first of these levels at which a group has a READY instance:
//! groups with weight, standby groups, dark groups, retiring groups, remote groups. The policy can
//! forbid the levels without weight. A group that was rolled back gets no calls.
//!
//! SUSPECT instances may be dead, or alive without a connection to the registry. If one or two
//! instances of a level are SUSPECT, they count as dead. If at least three are SUSPECT, with more
//! than half of the capacity, they count as alive. They keep their calls until the registry removes
//! them. Mass-expiry protection has the same limits by default.

use std::sync::Arc;

use trimtab_registry::destination::{Destination, Level};
use trimtab_registry::group::GroupState;
use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::GroupName;
use trimtab_registry::route::Route;
use trimtab_registry::view::ServiceView;

/// SUSPECT instances of a group are left out while at least 1 / `PANIC_THRESHOLD_DIVISOR` of its capacity is
/// READY. The client crate has the same limit.
const PANIC_THRESHOLD_DIVISOR: u64 = 2;

/// At least this number of SUSPECT instances, with more than half of the capacity of a
/// level, count as alive.
const TRUSTED_SUSPECTS_MIN: usize = 3;

/// The groups of one service, and the part of its calls that each gets.
#[derive(Debug)]
pub struct Coverage<'a> {
    /// The level of the groups that carry calls.
    pub level: Level,
    /// Whether SUSPECT instances count as alive. They may be dead.
    pub trusts_suspect: bool,
    /// Every group of the service, sorted by name.
    pub groups: Vec<CoveredGroup<'a>>,
}

/// One group, its part of the calls, and the instances that take them.
#[derive(Debug)]
pub struct CoveredGroup<'a> {
    pub name: &'a GroupName,
    pub state: GroupState,
    /// The level at which the group carries calls. [`Level::Nothing`] if it never does: it was
    /// rolled back, or the policy forbids its level.
    pub level: Level,
    /// The group's part of the calls, relative to the other groups. The sum of all weights is 0
    /// only at [`Level::Nothing`].
    pub weight: u32,
    /// The instances of the group that take calls, sorted by id.
    pub members: Vec<&'a Arc<Instance>>,
    /// Capacity of the group's READY instances.
    pub ready_capacity: u64,
    /// Capacity of the group's READY and SUSPECT instances.
    pub capacity: u64,
}

impl Coverage<'_> {
    /// Decides for all instances of a view.
    pub fn new(view: &ServiceView) -> Coverage<'_> {
        Coverage::among(view, |_| true)
    }

    /// Decides for the instances of a view that the callers can reach.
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

        // SUSPECT instances count as alive if no level has a READY instance, or if so many are
        // SUSPECT that they have probably only lost their connection to the registry.
        let ready = first_level(&groups, |group| group.ready_capacity);
        let known = first_level(&groups, |group| group.capacity);
        let trusts_suspect = ready == Level::Nothing || should_trust_suspects(&groups, known);
        let level = if trusts_suspect { known } else { ready };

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
                // Groups without weight share the calls by capacity.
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

    /// Removes the SUSPECT instances if the READY ones can carry the group's
    /// calls.
    fn exclude_suspects(&mut self) {
        if self.ready_capacity * PANIC_THRESHOLD_DIVISOR >= self.capacity {
            self.members
                .retain(|instance| instance.status() == Status::Ready);
        }
    }
}

/// The first level at which a group has any capacity.
fn first_level(groups: &[CoveredGroup<'_>], capacity: impl Fn(&CoveredGroup<'_>) -> u64) -> Level {
    let with_capacity = groups.iter().filter(|group| capacity(group) > 0);
    Destination::among(with_capacity.map(|group| (group, group.level))).level
}

/// Whether most instances of a level are SUSPECT, probably because they lost their connection to
/// the registry.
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
