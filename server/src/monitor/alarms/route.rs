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
/// `has_successes` says whether callers still report successful calls. An instance that is not
/// ready can answer, for example on a connection that was open before.
pub(super) fn alarms(view: &ServiceView, has_successes: bool) -> Vec<Alarm> {
    let coverage = Coverage::new(view);
    let Some(gap) = RouteGap::find(view, &coverage, has_successes) else {
        return Vec::new();
    };
    gap.alarms()
}

/// The groups of a route that cannot take their calls, and the groups that get the calls now.
struct RouteGap<'a> {
    view: &'a ServiceView,
    coverage: &'a Coverage<'a>,
    /// The groups that have weight in the route, but no ready instance. There is at least one.
    missing: Vec<&'a CoveredGroup<'a>>,
    /// The groups that get calls. A missing group is among them if its suspect instances get calls.
    serving: Vec<&'a CoveredGroup<'a>>,
    /// Whether callers still report successful calls.
    has_successes: bool,
}

impl<'a> RouteGap<'a> {
    /// Returns `None` if each group of the route has a ready instance.
    fn find(
        view: &'a ServiceView,
        coverage: &'a Coverage<'a>,
        has_successes: bool,
    ) -> Option<RouteGap<'a>> {
        let missing: Vec<&CoveredGroup<'_>> = coverage
            .groups
            .iter()
            .filter(|group| view.route.weights.get(group.name) > 0 && !is_ready(group))
            .collect();
        if missing.is_empty() {
            return None;
        }

        let serving = coverage.groups.iter().filter(|group| group.weight > 0);
        Some(RouteGap {
            view,
            coverage,
            missing,
            serving: serving.collect(),
            has_successes,
        })
    }

    /// Chooses the alarms. A drain and a fallback route come first, because each has its own cure
    /// wherever the calls go. Otherwise the level of the carrying groups decides.
    fn alarms(&self) -> Vec<Alarm> {
        if let Some(instance) = first_drained(self.view, &self.missing) {
            return vec![self.drained_alarm(instance)];
        }
        if self.view.fallback_route.is_some() {
            return vec![self.fallback_route_alarm()];
        }

        match self.coverage.level {
            Level::Remote => vec![self.other_region_alarm()],
            Level::Nothing => vec![self.no_destination_alarm()],
            _ if !self.is_served() => vec![self.only_suspect_alarm()],
            Level::Weighted => self.replaced_group_alarms(),
            _ => vec![self.fallback_group_alarm()],
        }
    }

    /// The alarm if `instance`, which belongs to a missing group, was drained.
    fn drained_alarm(&self, instance: &Instance) -> Alarm {
        let missing = names(&self.missing);
        let effect = if self.serving.is_empty() {
            self.outage_text()
        } else {
            format!("its calls go to {}", names(&self.serving))
        };
        let cause = drain_cause(instance);

        let message = format!("no instance of {missing} is ready, and {effect}: {cause}");
        let undrain = action(Verb::Undrain, &self.view.service, instance.id().as_str());
        self.build_alarm(message, "To end this", undrain)
    }

    /// The alarm if callers follow a route that instances have reported.
    fn fallback_route_alarm(&self) -> Alarm {
        let moved = self.moved_text();
        let message = format!("{moved}, by the newest route that instances reported");
        self.build_alarm(message, "To make it the route", reroute(self.view))
    }

    /// The alarm if the calls go to another region.
    fn other_region_alarm(&self) -> Alarm {
        let message = format!("{}, in another region", self.moved_text());
        self.build_alarm(message, &self.start_advice(), None)
    }

    /// The alarm if no group gets the calls.
    fn no_destination_alarm(&self) -> Alarm {
        let missing = names(&self.missing);
        let outage = self.outage_text();
        let start = self.start_advice();

        let Some(switch) = switch(self.view, self.coverage) else {
            let cause = outage_cause(self.coverage, &missing);
            return self.build_alarm(format!("{outage}: {cause}"), &start, None);
        };

        // A ready group could take the calls, so only the policy keeps them from that group.
        let message = format!(
            "{outage}: no instance of {missing} is ready, and the policy forbids a fallback to \
             the other groups"
        );
        self.build_alarm(message, &format!("{start}, or"), Some(switch))
    }

    /// The alarm if all calls go to suspect instances.
    fn only_suspect_alarm(&self) -> Alarm {
        let service = &self.view.service;
        let serving = names(&self.serving);
        let message = format!(
            "calls to {service} may fail: no instance of {serving} is ready, and they go to \
             suspect ones"
        );

        let switch = switch(self.view, self.coverage);
        let mut advice = format!("Look at the instances of {serving} and at their network");
        if switch.is_some() {
            advice.push_str(". If they are gone");
        }
        self.build_alarm(message, &advice, switch)
    }

    /// One alarm for each missing group whose calls go to the other groups of the route.
    fn replaced_group_alarms(&self) -> Vec<Alarm> {
        // A switch sends all calls to one group, so it would end a split between several groups.
        let switch = if self.serving.len() == 1 {
            switch(self.view, self.coverage)
        } else {
            None
        };

        let serving = names(&self.serving);
        self.missing
            .iter()
            .filter(|group| group.weight == 0)
            .map(|group| replaced_group(group, &serving, switch.clone()))
            .collect()
    }

    /// The alarm if the calls go to ready groups of this region that have no weight in the route.
    fn fallback_group_alarm(&self) -> Alarm {
        // The carrying groups are ready. If no switch to them is offered, they are retiring.
        let Some(switch) = switch(self.view, self.coverage) else {
            let message = format!("{}, which is being torn down", self.moved_text());
            return self.build_alarm(message, &self.start_advice(), None);
        };

        // A missing group has no ready instance, so all its capacity is that of suspect ones.
        let has_suspect = self.missing.iter().any(|group| group.capacity > 0);
        if !has_suspect {
            return self.build_alarm(self.moved_text(), "To make that the route", Some(switch));
        }

        let service = &self.view.service;
        let missing = names(&self.missing);
        let serving = names(&self.serving);
        let message = format!(
            "no instance of {missing} is ready: xDS and DNS clients of {service} call {serving}"
        );
        let advice = format!("Suspect instances of {missing} may come back. If they are gone");
        self.build_alarm(message, &advice, Some(switch))
    }

    /// Creates an alarm about all missing groups. Its field `group` is set if there is only one.
    fn build_alarm(&self, message: String, advice: &str, action: Option<Action>) -> Alarm {
        let kind = if self.coverage.level == Level::Remote {
            AlarmKind::FailedOver
        } else if self.is_served() {
            AlarmKind::GroupDown
        } else {
            AlarmKind::ServiceDown
        };
        let group = match self.missing.as_slice() {
            [only] => only.name.to_string(),
            _ => String::new(),
        };

        Alarm {
            group,
            advice: advice.to_owned(),
            action,
            ..alarm(kind, message)
        }
    }

    /// Whether a group that gets calls has a ready instance.
    fn is_served(&self) -> bool {
        self.serving.iter().any(is_ready)
    }

    fn outage_text(&self) -> String {
        let service = &self.view.service;
        if self.has_successes {
            format!("new calls to {service} may fail")
        } else {
            format!("all calls to {service} fail")
        }
    }

    fn moved_text(&self) -> String {
        let service = &self.view.service;
        let missing = names(&self.missing);
        let serving = names(&self.serving);
        format!("no instance of {missing} is ready: all calls to {service} go to {serving}")
    }

    fn start_advice(&self) -> String {
        format!("Start instances of {}", names(&self.missing))
    }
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
        let mut instances = view
            .instances
            .iter()
            .filter(|instance| instance.group() == group);
        if instances.any(|instance| instance.status() == Status::Ready) {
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
    let mut candidates = coverage.groups.iter().filter(is_ready).filter(|group| {
        !matches!(
            group.state,
            GroupState::Retiring
                | GroupState::RolledBack
                | GroupState::TornDown
                | GroupState::Remote
        )
    });
    match (candidates.next()?, candidates.next()) {
        (only, None) => action(Verb::Switch, &view.service, only.name.as_str()),
        // Several groups could take the calls. `trimtab reroute` lists them, so that the operator
        // can choose.
        (_, Some(_)) => reroute(view),
    }
}

fn reroute(view: &ServiceView) -> Option<Action> {
    command(format!("trimtab reroute {}", view.service))
}

fn is_ready(group: &&CoveredGroup<'_>) -> bool {
    group.ready_capacity > 0
}

/// The first instance of `groups` that an operator drained.
fn first_drained<'a>(view: &'a ServiceView, groups: &[&CoveredGroup<'_>]) -> Option<&'a Instance> {
    let is_in_groups =
        |instance: &Instance| groups.iter().any(|group| group.name == instance.group());
    let mut instances = view.instances.iter();
    let drained = instances.find(|instance| instance.force_drained && is_in_groups(instance))?;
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
        catalog.set_weights(&[("v1", 9_000), ("v2", 1_000)]);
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
