//! Alarms about a route: it names a group without a ready instance, or it is outdated (pure).

use trimtab_proto::eureka;
use trimtab_proto::v1::{Action, Alarm, AlarmKind};
use trimtab_registry::destination::Level;
use trimtab_registry::group::GroupState;
use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::notice::Verb;
use trimtab_registry::route::{Route, shares};
use trimtab_registry::view::ServiceView;

use super::{action, alarm, command};
use crate::callers::views::fallback::{Coverage, CoveredGroup};

/// The alarm about a restored route, after instances have `reported` a newer one.
pub(super) fn outdated(view: &ServiceView, reported: &Route) -> Alarm {
    let message = format!(
        "the route {} is from a snapshot, and instances report the newer route {}",
        shares(&view.route.weights),
        shares(&reported.weights),
    );
    Alarm {
        advice: "To take the newer one".to_owned(),
        action: reroute(view),
        ..alarm(AlarmKind::RouteOutdated, message)
    }
}

/// Says where the calls of groups without a ready instance go, and how to end that.
///
/// `has_successes`: callers still report successful calls. An instance that is not ready can
/// answer, for example on a connection that was open before.
pub(super) fn alarms(view: &ServiceView, has_successes: bool) -> Vec<Alarm> {
    let coverage = Coverage::new(view);
    let is_missing =
        |group: &&CoveredGroup<'_>| view.route.weights.get(group.name) > 0 && !is_ready(group);
    let missing: Vec<&CoveredGroup<'_>> = coverage.groups.iter().filter(is_missing).collect();
    if missing.is_empty() {
        return Vec::new();
    }

    let carrying: Vec<&CoveredGroup<'_>> = coverage
        .groups
        .iter()
        .filter(|group| group.weight > 0)
        .collect();
    let is_served = carrying.iter().any(is_ready);
    let kind = if coverage.level == Level::Remote {
        AlarmKind::FailedOver
    } else if is_served {
        AlarmKind::GroupDown
    } else {
        AlarmKind::ServiceDown
    };

    let group = match missing.as_slice() {
        [only] => only.name.to_string(),
        _ => String::new(),
    };
    let raise = |message: String, advice: &str, action| Alarm {
        group: group.clone(),
        advice: advice.to_owned(),
        action,
        ..alarm(kind, message)
    };

    let service = &view.service;
    let lost = names(&missing);
    let used = names(&carrying);
    let outage = if has_successes {
        format!("new calls to {service} may fail")
    } else {
        format!("all calls to {service} fail")
    };

    if let Some(instance) = first_drained(view, &missing) {
        let effect = match used.as_str() {
            "" => outage,
            used => format!("its calls go to {used}"),
        };
        let cause = drain_cause(instance);
        let message = format!("no instance of {lost} is ready, and {effect}: {cause}");
        let undrain = action(Verb::Undrain, service, instance.id().as_str());
        return vec![raise(message, "To end this", undrain)];
    }

    let moved = format!("no instance of {lost} is ready: all calls to {service} go to {used}");
    if view.fallback_route.is_some() {
        let message = format!("{moved}, by the newest route that instances reported");
        return vec![raise(message, "To make it the route", reroute(view))];
    }

    let switch = match coverage.level {
        Level::Remote => None,
        _ => switch(view, &coverage),
    };
    let start = format!("Start instances of {lost}");
    let (message, advice) = match (coverage.level, &switch) {
        (Level::Remote, _) => (format!("{moved}, in another region"), start),
        (Level::Nothing, None) => {
            let cause = outage_cause(&coverage, &lost);
            (format!("{outage}: {cause}"), start)
        }
        (Level::Nothing, Some(_)) => (
            format!(
                "{outage}: no instance of {lost} is ready, and the policy forbids a fallback to \
                 the other groups"
            ),
            format!("{start}, or"),
        ),
        _ if !is_served => {
            let if_gone = if switch.is_some() {
                ". If they are gone"
            } else {
                ""
            };
            (
                format!(
                    "calls to {service} may fail: no instance of {used} is ready, and they go to \
                     suspect ones"
                ),
                format!("Look at the instances of {used} and at their network{if_gone}"),
            )
        }
        (Level::Weighted, _) => {
            let switch = if carrying.len() == 1 { switch } else { None };
            let replaced = missing.iter().filter(|group| group.weight == 0);
            let alarms = replaced.map(|group| replaced_group(group, &used, switch.clone()));
            return alarms.collect();
        }
        (_, Some(_)) if missing.iter().any(|group| group.capacity > 0) => (
            format!("no instance of {lost} is ready: xDS and DNS clients of {service} call {used}"),
            format!("Suspect instances of {lost} may come back. If they are gone"),
        ),
        (_, Some(_)) => (moved, "To make that the route".to_owned()),
        (_, None) => (format!("{moved}, which is being torn down"), start),
    };
    vec![raise(message, &advice, switch)]
}

fn drain_cause(instance: &Instance) -> String {
    let drained = instance.id();
    if instance.metadata().get(eureka::ID_KEY).is_some() {
        format!("{drained} was drained by its status in Eureka's API, or by an operator")
    } else {
        format!("an operator drained {drained}")
    }
}

/// Says why no group takes the calls of the groups that are named in `lost`.
fn outage_cause(coverage: &Coverage<'_>, lost: &str) -> String {
    let unused: Vec<_> = coverage
        .groups
        .iter()
        .filter(is_ready)
        .filter(|group| !group.name.is_remote())
        .collect();
    match names(&unused).as_str() {
        "" => "no instance is ready".to_owned(),
        unused => {
            format!("no instance of {lost} is ready, and {unused} was rolled back or torn down")
        }
    }
}

/// Names the groups without a ready instance whose rules have no fallback.
pub(super) fn failing_rules(view: &ServiceView) -> Vec<Alarm> {
    let rules = &view.effective_route().rules;
    let failing = view.groups.iter().filter_map(|(group, _)| {
        let rule = rules
            .iter()
            .find(|rule| rule.group == *group && !rule.fallback)?;
        let mut of_group = view
            .instances
            .iter()
            .filter(|instance| instance.group() == group);
        if of_group.any(|instance| instance.status() == Status::Ready) {
            return None;
        }

        let message = format!("no instance of {group} is ready: calls of the rule `{rule}` fail");
        Some(Alarm {
            group: group.to_string(),
            advice: format!("Start instances of {group}, or remove its rules"),
            action: command(format!("trimtab rules {}", view.service)),
            ..alarm(AlarmKind::GroupDown, message)
        })
    });
    failing.collect()
}

/// The alarm of a service that has callers, and no route yet.
pub(in crate::monitor) fn never_ready(service: &str) -> Alarm {
    let message = format!("all calls to {service} fail: none of its instances was ready yet");
    Alarm {
        advice: "Look at the logs of its instances".to_owned(),
        ..alarm(AlarmKind::ServiceDown, message)
    }
}

/// The alarm of a group whose calls go to `used`, the other groups of the route.
fn replaced_group(group: &CoveredGroup<'_>, used: &str, switch: Option<Action>) -> Alarm {
    let name = group.name;
    let message = format!("no instance of {name} is ready: its calls go to {used}");
    let or = if switch.is_some() { ", or" } else { "" };
    Alarm {
        group: name.to_string(),
        advice: format!("Start instances of {name}{or}"),
        action: switch,
        ..alarm(AlarmKind::GroupDown, message)
    }
}

/// The action that sends all calls to a ready group. `None` if no group may get them.
fn switch(view: &ServiceView, coverage: &Coverage<'_>) -> Option<Action> {
    let mut able = coverage.groups.iter().filter(is_ready).filter(|group| {
        !matches!(
            group.state,
            GroupState::Retiring | GroupState::RolledBack | GroupState::Remote
        )
    });
    match (able.next()?, able.next()) {
        (only, None) => action(Verb::Switch, &view.service, only.name.as_str()),
        // The command lists the groups to choose from.
        (_, Some(_)) => reroute(view),
    }
}

fn reroute(view: &ServiceView) -> Option<Action> {
    command(format!("trimtab reroute {}", view.service))
}

fn is_ready(group: &&CoveredGroup<'_>) -> bool {
    group.ready_capacity > 0
}

/// An instance of these groups that an operator drained.
fn first_drained<'a>(view: &'a ServiceView, groups: &[&CoveredGroup<'_>]) -> Option<&'a Instance> {
    let is_of = |instance: &Instance| groups.iter().any(|group| group.name == instance.group());
    let mut instances = view.instances.iter();
    let drained = instances.find(|instance| instance.force_drained && is_of(instance))?;
    Some(drained)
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
    use crate::callers::views::fallback::testing::Catalog;

    #[track_caller]
    fn assert_alarm(catalog: &Catalog, kind: AlarmKind, text: &str) {
        let raised = alarms(&catalog.view(), false);
        let raised: Vec<_> = raised
            .iter()
            .map(|alarm| (alarm.kind(), alarm.to_string()))
            .collect();
        assert_eq!(raised, [(kind, text.to_owned())]);
    }

    #[test]
    fn ready_route_has_no_alarm() {
        let catalog = Catalog::with(&[("v1", 2), ("v2", 1)]);
        assert!(alarms(&catalog.view(), false).is_empty());
    }

    #[test]
    fn total_outage_is_named_as_such() {
        let mut catalog = Catalog::with(&[("v1", 1)]);
        catalog.deregister("v1-0");
        assert_alarm(
            &catalog,
            AlarmKind::ServiceDown,
            "all calls to catalog fail: no instance is ready. Start instances of v1",
        );
        let raised = alarms(&catalog.view(), true);
        assert!(
            raised[0]
                .message
                .starts_with("new calls to catalog may fail"),
            "{raised:?}"
        );
    }

    #[test]
    fn drained_instance_is_named_with_the_command_that_ends_it() {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        catalog.drain("v1-0");
        assert_alarm(
            &catalog,
            AlarmKind::GroupDown,
            "no instance of v1 is ready, and its calls go to v2: an operator drained v1-0. To end \
             this: trimtab instance undrain catalog v1-0",
        );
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
            AlarmKind::ServiceDown,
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
            AlarmKind::GroupDown,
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
            AlarmKind::GroupDown,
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
            AlarmKind::GroupDown,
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
            AlarmKind::ServiceDown,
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
            AlarmKind::ServiceDown,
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
            AlarmKind::GroupDown,
            "no instance of v1 is ready: all calls to catalog go to v2, which is being torn down. \
             Start instances of v1",
        );
    }
}
