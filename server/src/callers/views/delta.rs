//! Computes the difference between two views of a service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::route::Route;
use trimtab_registry::view::ServiceView;

/// The parts of a service that changed between two revisions. The new values aren't stored here,
/// and must be read from the later view. Consecutive steps can be merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// Revision of the old view.
    pub from: u64,
    /// Revision of the new view.
    pub to: u64,
    /// Whether the weights or bucket order changed.
    pub weights: bool,
    pub rules: bool,
    pub policy: bool,
    pub route_revision: bool,
    /// Whether the address reuse revision changed.
    pub address_reuse: bool,
    pub canary: bool,
    /// Groups that were added or removed, or whose state changed.
    pub groups: BTreeSet<GroupName>,
    /// Instances that were added, removed or changed.
    pub instances: BTreeMap<InstanceId, Extent>,
    /// Whether this is a routine change, in which instances only joined or changed without operator
    /// involvement. No command waits for a routine change, so callers can delay their acks.
    pub is_routine: bool,
}

/// How much of an instance changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Extent {
    /// Only the status changed.
    Status,
    /// The instance was added or removed, or more than its status changed.
    Full,
}

impl Step {
    /// Diffs two views of a service, using pointer equality to skip unchanged instances.
    pub fn between(old: &ServiceView, new: &ServiceView) -> Step {
        let before = old.effective_route();
        let after = new.effective_route();
        let same_route = Arc::ptr_eq(before, after);
        let Route {
            weights,
            policy,
            rules,
            bucket_order,
        } = &**after;

        let groups = changed_groups(old, new);
        let instances = changed_instances(&old.instances, &new.instances);
        let is_routine = old.route_revision == new.route_revision
            && groups.is_empty()
            && !instances.is_empty()
            && instances
                .keys()
                .all(|id| is_routine_change(old.instances.get(id), new.instances.get(id)));

        Step {
            from: old.revision.0,
            to: new.revision.0,
            weights: !same_route
                && (before.weights != *weights || before.bucket_order != *bucket_order),
            rules: !same_route && before.rules != *rules,
            policy: !same_route && before.policy != *policy,
            route_revision: old.route_revision != new.route_revision,
            address_reuse: old.address_reuse != new.address_reuse,
            canary: old.canary != new.canary,
            groups,
            instances,
            is_routine,
        }
    }

    pub fn extend(&mut self, next: &Step) {
        let Step {
            from: _,
            to,
            weights,
            rules,
            policy,
            route_revision,
            address_reuse,
            canary,
            groups,
            instances,
            is_routine,
        } = next;

        self.to = *to;
        self.weights |= weights;
        self.rules |= rules;
        self.policy |= policy;
        self.route_revision |= route_revision;
        self.address_reuse |= address_reuse;
        self.canary |= canary;
        self.is_routine &= is_routine;

        self.groups.extend(groups.iter().cloned());
        for (id, extent) in instances {
            let merged_extent = self.instances.entry(id.clone()).or_insert(*extent);
            *merged_extent = (*merged_extent).max(*extent);
        }
    }
}

/// Returns whether an instance change is routine, meaning that no command waits for callers to
/// acknowledge it. Removals, drains and undrains are not routine.
fn is_routine_change(before: Option<&Arc<Instance>>, after: Option<&Arc<Instance>>) -> bool {
    after.is_some_and(|after| {
        after.status() != Status::Draining
            && before.is_none_or(|before| before.force_drained == after.force_drained)
    })
}

fn changed_groups(old: &ServiceView, new: &ServiceView) -> BTreeSet<GroupName> {
    if old.groups == new.groups {
        return BTreeSet::new();
    }

    let before: BTreeSet<_> = old.groups.iter().collect();
    let after: BTreeSet<_> = new.groups.iter().collect();
    let changed = before.symmetric_difference(&after);
    changed.map(|(name, _)| name.clone()).collect()
}

/// Diffs two instance lists in a single pass. Both must be sorted by ID.
fn changed_instances(old: &[Arc<Instance>], new: &[Arc<Instance>]) -> BTreeMap<InstanceId, Extent> {
    let mut changed = BTreeMap::new();
    let mut old_iter = old.iter().peekable();
    let mut new_iter = new.iter().peekable();
    loop {
        let (extent, instance) = match (old_iter.peek(), new_iter.peek()) {
            (None, None) => return changed,
            (Some(before), Some(after)) if Arc::ptr_eq(before, after) => {
                old_iter.next();
                new_iter.next();
                continue;
            }
            (Some(before), Some(after)) if before.id() == after.id() => {
                let extent = change_extent(before, after);
                old_iter.next();
                (extent, new_iter.next())
            }
            // The old instance has no counterpart in the new list, so it was removed.
            (Some(before), after) if after.is_none_or(|after| before.id() < after.id()) => {
                (Some(Extent::Full), old_iter.next())
            }
            // The new instance has no counterpart in the old list, so it was added.
            _ => (Some(Extent::Full), new_iter.next()),
        };
        if let (Some(extent), Some(instance)) = (extent, instance) {
            changed.insert(instance.id().clone(), extent);
        }
    }
}

/// Returns how much of an instance's caller-visible data changed, or `None` if none did.
fn change_extent(before: &Instance, after: &Instance) -> Option<Extent> {
    if before.is_same_endpoint_as(after) {
        (before.status() != after.status()).then_some(Extent::Status)
    } else {
        Some(Extent::Full)
    }
}

#[cfg(test)]
mod tests {
    use trimtab_registry::instance::DeclaredStatus;

    use super::*;
    use crate::callers::views::fallback::testing::Catalog;

    fn step(change: impl FnOnce(&mut Catalog)) -> Step {
        let mut catalog = Catalog::with(&[("v1", 3), ("v2", 3)]);
        let before = catalog.view();
        change(&mut catalog);
        Step::between(&before, &catalog.view())
    }

    #[test]
    fn changes_that_commands_wait_for_are_not_routine() {
        let mut joined = step(|catalog| drop(catalog.register("v1", "new", "127.0.0.1:1", "a", 1)));
        assert!(joined.is_routine);
        assert!(step(|catalog| catalog.suspect(&["v1-0"])).is_routine);
        let awaited = [
            step(|catalog| catalog.set_weights(&[("v1", 5_000), ("v2", 5_000)])),
            step(|catalog| catalog.tear_down("v2")),
            step(|catalog| catalog.drain("v1-0")),
            step(|catalog| catalog.declare("v1-0", DeclaredStatus::Draining)),
            step(|catalog| catalog.deregister("v1-0")),
        ];
        for step in &awaited {
            assert!(!step.is_routine, "{step:?}");
        }
        joined.extend(&awaited[0]);
        assert!(!joined.is_routine);
    }
}
