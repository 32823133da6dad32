//! Alarms of one service about its route and its instances (pure).

use std::time::Duration;

use trimtab_proto::v1::GroupStatus;
use trimtab_registry::group::GroupState;
use trimtab_registry::instance::Instance;
use trimtab_registry::name::InstanceId;
use trimtab_registry::route::WHOLE;
use trimtab_registry::view::ServiceView;

use crate::views::fallback::{Coverage, CoveredGroup, Level};

pub(crate) mod address_conflicts;
pub(crate) mod calls;
pub(crate) mod certificates;
pub(crate) mod cluster;
pub(crate) mod mass_expiry;

/// Alarms about groups that have weight but no ready instance, with the command to run.
pub(crate) fn of_route(view: &ServiceView) -> Vec<String> {
    let coverage = Coverage::of(view);
    let service = &view.service;
    let weight = |group: &&CoveredGroup<'_>| view.route.weights.get(group.name);
    let is_ready = |group: &&CoveredGroup<'_>| group.ready_capacity > 0;
    let unready = |group: &&CoveredGroup<'_>| weight(group) > 0 && !is_ready(group);
    let missing: Vec<&CoveredGroup<'_>> = coverage.groups.iter().filter(unready).collect();
    if missing.is_empty() {
        return Vec::new();
    }
    let carrying = coverage.groups.iter().filter(|group| group.weight > 0);
    let carrying: Vec<&CoveredGroup<'_>> = carrying.collect();
    let mut able = (coverage.groups.iter())
        .filter(is_ready)
        .filter(|group| !matches!(group.state, GroupState::Retiring | GroupState::RolledBack));
    let switch = match (able.next(), able.next()) {
        (None, _) => None,
        (Some(only), None) => Some(format!("trimtab switch {service} {}", only.name)),
        // The command lists the groups to choose from.
        (Some(_), Some(_)) => Some(format!("trimtab reroute {service}")),
    };
    let (lost, used) = (names(&missing), names(&carrying));
    if let Some(drained) = first_drained(view, &missing) {
        let effect = match used.as_str() {
            "" => format!("all calls to {service} fail"),
            used => format!("its calls go to {used}"),
        };
        return vec![format!(
            "no instance of {lost} is ready, and {effect}: an operator drained {drained}. To end \
             this: trimtab instance undrain {service} {drained}"
        )];
    }
    if view.fallback_route.is_some() {
        return vec![format!(
            "no instance of {lost} is ready: all calls to {service} go to {used}, by the newest \
             route that instances reported. To make it the route: trimtab reroute {service}"
        )];
    }
    match (coverage.level, switch) {
        (Level::Nothing, None) => {
            let unused: Vec<_> = coverage.groups.iter().filter(is_ready).collect();
            let cause = match names(&unused).as_str() {
                "" => "no instance is ready".to_owned(),
                unused => format!(
                    "no instance of {lost} is ready, and {unused} was rolled back or torn down"
                ),
            };
            vec![format!(
                "all calls to {service} fail: {cause}. Start instances of {lost}"
            )]
        }
        (Level::Nothing, Some(switch)) => vec![format!(
            "all calls to {service} fail: no instance of {lost} is ready, and the policy forbids \
             a fallback to the other groups. Start instances of {lost}, or: {switch}"
        )],
        (_, switch) if !carrying.iter().any(is_ready) => {
            let or_switch = switch.map_or_else(String::new, |command| {
                format!(". If they are gone: {command}")
            });
            vec![format!(
                "calls to {service} may fail: no instance of {used} is ready, and they go to suspect \
                 ones. Look at the instances of {used} and at their network{or_switch}"
            )]
        }
        (Level::Weighted, switch) => (missing.iter())
            .filter(|group| group.weight == 0)
            .map(|group| {
                let or_switch = match (&switch, carrying.len()) {
                    (Some(switch), 1) => format!(", or: {switch}"),
                    _ => String::new(),
                };
                format!(
                    "no instance of {name} is ready: its calls go to {used}. \
                     Start instances of {name}{or_switch}",
                    name = group.name
                )
            })
            .collect(),
        (_, Some(switch)) if missing.iter().any(|group| group.capacity > 0) => vec![format!(
            "no instance of {lost} is ready: xDS and DNS clients of {service} call {used}. Suspect \
             instances of {lost} may come back. If they are gone: {switch}"
        )],
        (_, Some(switch)) => vec![format!(
            "no instance of {lost} is ready: all calls to {service} go to {used}. \
             To make that the route: {switch}"
        )],
        (_, None) => vec![format!(
            "no instance of {lost} is ready: all calls to {service} go to {used}, which is being \
             torn down. Start instances of {lost}"
        )],
    }
}

/// An alarm if the only group with weight lost more than a quarter of its capacity. `loss` has the
/// capacity before that, and the time since.
pub(crate) fn of_loss(groups: &[GroupStatus], loss: Option<(u64, Duration)>) -> Option<String> {
    let (before, ago) = loss?;
    let group = groups
        .iter()
        .find(|group| group.intended_basis_points == WHOLE)?;
    let ready = group.ready_capacity;
    // There are other alarms for a group without ready instances, or with SUSPECT ones.
    let is_small = ready > 0 && group.suspect == 0 && ready * 4 < before * 3;
    is_small.then(|| {
        format!(
            "{name} lost instances {} s ago: its capacity is {ready}, and was {before}. Start instances of {name}",
            ago.as_secs(),
            name = group.name
        )
    })
}

/// The alarm of a group that has SUSPECT instances.
pub(crate) fn of_suspect(group: &GroupStatus) -> Option<String> {
    (group.suspect > 0).then(|| {
        format!(
            "group {}: {} of {} instances are suspect: they stopped sending keepalives",
            group.name, group.suspect, group.instances
        )
    })
}

/// An instance of these groups that an operator drained.
fn first_drained<'a>(
    view: &'a ServiceView,
    groups: &[&CoveredGroup<'_>],
) -> Option<&'a InstanceId> {
    let is_of = |instance: &Instance| groups.iter().any(|group| group.name == instance.group());
    let mut instances = view.instances.iter();
    let drained = instances.find(|instance| instance.force_drained && is_of(instance))?;
    Some(drained.id())
}

fn names(groups: &[&CoveredGroup<'_>]) -> String {
    let names: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use trimtab_registry::instance::DeclaredStatus;
    use trimtab_registry::policy::{FallbackPolicy, RoutePolicy};

    use super::*;
    use crate::views::fallback::testing::Catalog;

    #[track_caller]
    fn assert_alarm(catalog: &Catalog, alarm: &str) {
        assert_eq!(of_route(&catalog.view()), [alarm]);
    }

    #[test]
    fn ready_route_has_no_alarm() {
        let catalog = Catalog::with(&[("v1", 2), ("v2", 1)]);
        assert!(of_route(&catalog.view()).is_empty());
    }

    #[test]
    fn total_outage_is_named_as_such() {
        let mut catalog = Catalog::with(&[("v1", 1)]);
        catalog.deregister("v1-0");
        assert_alarm(
            &catalog,
            "all calls to catalog fail: no instance is ready. Start instances of v1",
        );
    }

    #[test]
    fn drained_instance_is_named_with_the_command_that_ends_it() {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        catalog.drain("v1-0");
        assert_alarm(
            &catalog,
            "no instance of v1 is ready, and its calls go to v2: an operator drained v1-0. To end \
             this: trimtab instance undrain catalog v1-0",
        );
    }

    #[test]
    fn alarm_for_loss_of_more_than_a_quarter_of_the_only_group() {
        let group = |ready_capacity, suspect| GroupStatus {
            name: "v1".into(),
            intended_basis_points: WHOLE,
            ready_capacity,
            suspect,
            ..GroupStatus::default()
        };
        let alarm = |group| of_loss(&[group], Some((1_000, Duration::from_secs(40))));
        let told =
            "v1 lost instances 40 s ago: its capacity is 300, and was 1000. Start instances of v1";
        assert_eq!(alarm(group(300, 0)).as_deref(), Some(told));
        assert_eq!(alarm(group(800, 0)), None);
        assert_eq!(alarm(group(300, 2)), None);
        assert_eq!(of_loss(&[group(300, 0)], None), None);
    }

    #[test]
    fn outage_beside_ready_dark_group_names_the_switch() {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        catalog.set_policy(RoutePolicy {
            fallback: FallbackPolicy::Standby,
            ..RoutePolicy::default()
        });
        catalog.deregister("v1-0");
        assert_alarm(
            &catalog,
            "all calls to catalog fail: no instance of v1 is ready, and the policy forbids a fallback \
             to the other groups. Start instances of v1, or: trimtab switch catalog v2",
        );
    }

    #[test]
    fn calls_that_left_the_route_for_several_groups_name_reroute() {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1), ("v3", 2)]);
        catalog.deregister("v1-0");
        assert_alarm(
            &catalog,
            "no instance of v1 is ready: all calls to catalog go to v2, v3. \
             To make that the route: trimtab reroute catalog",
        );
    }

    #[test]
    fn suspect_instances_are_waited_for_before_a_switch() {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        catalog.suspect(&["v1-0"]);
        assert_alarm(
            &catalog,
            "no instance of v1 is ready: xDS and DNS clients of catalog call v2. Suspect instances \
             of v1 may come back. If they are gone: trimtab switch catalog v2",
        );
    }

    #[test]
    fn lost_canary_names_where_its_calls_go() {
        let mut catalog = Catalog::with(&[("v1", 2), ("v2", 1)]);
        catalog.weigh(&[("v1", 9_000), ("v2", 1_000)]);
        catalog.declare("v2-0", DeclaredStatus::Draining);
        assert_alarm(
            &catalog,
            "no instance of v2 is ready: its calls go to v1. \
             Start instances of v2, or: trimtab switch catalog v1",
        );
    }

    #[test]
    fn suspect_instances_are_the_last_that_can_answer() {
        let mut catalog = Catalog::with(&[("v1", 2)]);
        catalog.suspect(&["v1-0", "v1-1"]);
        assert_alarm(
            &catalog,
            "calls to catalog may fail: no instance of v1 is ready, and they go to suspect ones. \
             Look at the instances of v1 and at their network",
        );
    }

    #[test]
    fn release_that_is_suspect_as_a_whole_names_the_switch() {
        let mut catalog = Catalog::with(&[("v1", 3), ("v2", 1)]);
        catalog.suspect(&["v1-0", "v1-1", "v1-2"]);
        assert_alarm(
            &catalog,
            "calls to catalog may fail: no instance of v1 is ready, and they go to suspect ones. Look at \
             the instances of v1 and at their network. If they are gone: trimtab switch catalog v2",
        );
    }

    #[test]
    fn retiring_group_that_takes_the_calls_is_not_switched_to() {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        catalog.tear_down("v2");
        catalog.deregister("v1-0");
        assert_alarm(
            &catalog,
            "no instance of v1 is ready: all calls to catalog go to v2, which is being torn down. \
             Start instances of v1",
        );
    }
}
