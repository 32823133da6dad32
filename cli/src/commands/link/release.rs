//! Selects which of the remote region's releases a link imports. Performs no I/O.

use trimtab_proto::v1::{self, Instance, InstanceStatus, View};
use trimtab_registry::destination::{Destination, Level};
use trimtab_registry::group::GroupState;
use trimtab_registry::policy::FallbackPolicy;

/// A group and the combined capacity of its instances.
#[derive(Debug, Clone, Copy)]
pub(super) struct GroupCapacity<'a> {
    name: &'a str,
    capacity: u64,
}

/// Returns the groups that receive traffic in `view`, along with each group's capacity. Only
/// instances with the given `status` count.
pub(super) fn destination(view: &View, status: InstanceStatus) -> Destination<GroupCapacity<'_>> {
    let route = view.route();
    let policy = match route.policy.unwrap_or_default().fallback() {
        v1::FallbackPolicy::None => FallbackPolicy::None,
        v1::FallbackPolicy::Standby => FallbackPolicy::Standby,
        v1::FallbackPolicy::Dark | v1::FallbackPolicy::Unspecified => FallbackPolicy::Dark,
    };

    Destination::among(view.groups.iter().filter_map(|group| {
        let state = match group.state() {
            v1::GroupState::Active => GroupState::Active,
            v1::GroupState::Standby => GroupState::Standby,
            v1::GroupState::Dark | v1::GroupState::Unspecified => GroupState::Dark,
            v1::GroupState::Retiring => GroupState::Retiring,
            v1::GroupState::Withdrawn => GroupState::Withdrawn,
            v1::GroupState::TornDown => GroupState::TornDown,
            v1::GroupState::RolledBack => GroupState::RolledBack,
            v1::GroupState::Remote => GroupState::Remote,
        };
        let weight = route
            .weights
            .iter()
            .find(|weight| weight.group == group.name);
        let level = Level::new(
            state,
            weight.map_or(0, |weight| weight.basis_points),
            policy,
        );

        let capacity: u64 = instances(view, &group.name, status)
            .map(|instance| u64::from(instance.capacity))
            .sum();
        if capacity == 0 {
            return None;
        }
        let name = group.name.as_str();
        Some((GroupCapacity { name, capacity }, level))
    }))
}

/// Returns the instances to import.
///
/// If no instances are ready, falls back to suspect instances, as the remote region's own callers
/// do. A suspect instance may be healthy and merely disconnected from its registry.
pub(super) fn to_import(view: &View) -> Vec<&Instance> {
    for status in [InstanceStatus::Ready, InstanceStatus::Suspect] {
        if let Some(group) = group_to_import(view, status) {
            return instances(view, group, status).collect();
        }
    }
    Vec::new()
}

/// Chooses which remote group to import.
///
/// The candidates are the groups serving the remote region's traffic. Those with less than half the
/// largest candidate's capacity are dropped, and the oldest of the rest is chosen. During a
/// rollout, that is the control, unless it has been scaled down.
///
/// Dark and withdrawn groups are never imported, because they're unproven. Groups that the remote
/// region imported from elsewhere are also excluded.
fn group_to_import(view: &View, status: InstanceStatus) -> Option<&str> {
    let Destination { level, groups } = destination(view, status);
    if matches!(level, Level::Dark | Level::Withdrawn | Level::Remote) {
        return None;
    }

    // `bucket_order` lists the weighted groups newest first, so the last position is the oldest.
    // Standby groups aren't listed and their age is unknown, so they're compared by capacity.
    let order = &view.route().bucket_order;
    let age_rank = |group: &str| order.iter().position(|name| name == group);
    let largest_capacity = groups.iter().map(|group| group.capacity).max()?;
    groups
        .into_iter()
        .filter(|group| group.capacity * 2 >= largest_capacity)
        .max_by_key(|group| (age_rank(group.name), group.capacity))
        .map(|group| group.name)
}

fn instances<'a>(
    view: &'a View,
    group: &'a str,
    status: InstanceStatus,
) -> impl Iterator<Item = &'a Instance> {
    view.instances
        .iter()
        .filter(move |instance| instance.group == group && instance.status() == status)
}

#[cfg(test)]
mod tests {
    use trimtab_proto::v1::GroupState::{Active, Dark, Remote, Standby, Withdrawn};
    use trimtab_proto::v1::{Group, GroupWeight, Route};

    use super::*;

    /// Builds a view from `(name, state, ready instances)` entries, oldest group first.
    fn view(groups: &[(&str, v1::GroupState, usize)]) -> View {
        let mut view = View::default();
        let mut route = Route::default();
        for (name, state, ready) in groups {
            view.groups.push(Group {
                name: name.to_string(),
                state: (*state).into(),
            });
            let instance = Instance {
                group: name.to_string(),
                capacity: 100,
                status: InstanceStatus::Ready.into(),
                ..Instance::default()
            };
            view.instances.extend(vec![instance; *ready]);

            if *state == Active {
                route.bucket_order.insert(0, name.to_string());
                route.weights.push(GroupWeight {
                    group: name.to_string(),
                    basis_points: 5_000,
                });
            }
        }
        view.route = Some(route);
        view
    }

    fn imported(groups: &[(&str, v1::GroupState, usize)]) -> Option<String> {
        Some(to_import(&view(groups)).first()?.group.clone())
    }

    #[test]
    fn suspect_instances_are_imported_if_none_is_ready() {
        let mut view = view(&[("v1", Active, 3)]);
        view.instances[0].set_status(InstanceStatus::Suspect);
        assert_eq!(to_import(&view).len(), 2);

        for instance in &mut view.instances {
            instance.set_status(InstanceStatus::Suspect);
        }
        assert_eq!(to_import(&view).len(), 3);
    }

    #[test]
    fn control_is_imported_unless_it_has_shrunk() {
        assert_eq!(
            imported(&[("v1", Active, 3), ("v2", Active, 6)]).unwrap(),
            "v1"
        );
        assert_eq!(
            imported(&[("v1", Active, 2), ("v2", Active, 6)]).unwrap(),
            "v2"
        );
    }

    #[test]
    fn standby_group_is_imported_when_it_serves_traffic() {
        assert_eq!(
            imported(&[("v1", Standby, 6), ("v2", Active, 1)]).unwrap(),
            "v2"
        );
        assert_eq!(
            imported(&[("v1", Standby, 6), ("v2", Active, 0)]).unwrap(),
            "v1"
        );
    }

    #[test]
    fn withdrawn_group_is_never_imported() {
        assert_eq!(imported(&[("v1", Active, 0), ("v2", Withdrawn, 6)]), None);
    }

    #[test]
    fn dark_and_remote_groups_are_never_imported() {
        assert_eq!(imported(&[("v1", Active, 0), ("v2", Dark, 6)]), None);
        assert_eq!(
            imported(&[("v1", Active, 0), ("link.east", Remote, 6)]),
            None
        );
    }
}
