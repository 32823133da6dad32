//! Tests for routing rules (validation, guards and cleanup) and bucket order.

use trimtab_registry::command::{Change, Command, KnownRoute, ServiceShift, Target};
use trimtab_registry::history::ChangeKind;
use trimtab_registry::outcome::Effect;
use trimtab_registry::rejection::{Rejection, RejectionKind};
use trimtab_registry::rollout::{Action, Move};
use trimtab_registry::rule::{Condition, Rule, Rules, ValueMatch};

use crate::properties::round_trip;
use crate::registration::{known, register_with_route};
use crate::rollout::update_rollout;
use crate::world::*;

/// Returns one rule per group, matching the `x-GROUP` header.
pub(crate) fn rules_to(groups: &[&str]) -> Rules {
    let rule = |name: &&str| Rule {
        condition: Condition::Header(format!("x-{name}"), ValueMatch::Present),
        group: group(name),
        fallback: false,
    };
    Rules::new(groups.iter().map(rule).collect()).unwrap()
}

/// Returns rules that cover every kind of condition.
pub(crate) fn all_rule_kinds() -> Rules {
    let conditions = [
        Condition::Header("x-tester".into(), ValueMatch::Exact("alice".into())),
        Condition::Header("x-tester".into(), ValueMatch::Present),
        Condition::Cookie("user".into(), ValueMatch::Prefix("qa-".into())),
        Condition::PathPrefix("/beta/".into()),
    ];
    Rules::new(conditions.map(with_fallback).into()).unwrap()
}

fn with_fallback(condition: Condition) -> Rule {
    Rule {
        condition,
        group: group("v2"),
        fallback: true,
    }
}

pub(crate) fn set_rules(service_name: &str, groups: &[&str], change: Change) -> Command {
    let request = ServiceShift {
        rules: Some(rules_to(groups)),
        ..to(service_name, Target::Keep)
    };
    shift(vec![request], change)
}

fn roll_back(name: &str) -> Command {
    rollback("s", Undo::Group(Some(group(name))))
}

impl World {
    /// Creates service "s" with groups v1, v2 and v3, and a rule for each of `groups`.
    fn with_rules(groups: &[&str]) -> Self {
        let mut world = Self::with(&[("v1", 1), ("v2", 1), ("v3", 1)]);
        world.apply(&set_rules("s", groups, change())).unwrap();
        world
    }

    /// Formats the groups that rules target, as in "v2 v3".
    fn rules(&self) -> String {
        let view = self.registry.view(&service("s")).unwrap();
        let groups = view.route.rules.groups().map(ToString::to_string);
        groups.collect::<Vec<_>>().join(" ")
    }

    /// Formats the bucket ranges, as in "v2=0..2000 v1=2000..10000".
    fn buckets(&self) -> String {
        let view = self.registry.view(&service("s")).unwrap();
        let buckets = view.route.buckets();
        let entries = buckets.map(|(name, range)| format!("{name}={range:?}"));
        entries.collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn non_portable_conditions_are_rejected() {
    let header = |name: &str| Condition::Header(name.into(), ValueMatch::Present);
    let value = |text: &str| Condition::Header("x".into(), ValueMatch::Exact(text.into()));
    let cookie = |text: &str| Condition::Cookie("c".into(), ValueMatch::Prefix(text.into()));
    for (condition, message) in [
        (header(""), "a name of 1 to 64"),
        (header(":path"), "a name of 1 to 64"),
        (header("X-Tester"), "lowercase name"),
        (header("x-trace-bin"), "reserved header"),
        (header("grpc-timeout"), "reserved header"),
        (header("upgrade"), "reserved header"),
        (value(""), "1 to 256 printable"),
        (value("a\n"), "1 to 256 printable"),
        (value("ä"), "1 to 256 printable"),
        (value(&"a".repeat(257)), "1 to 256 printable"),
        (value("a "), "leading or trailing spaces"),
        (value("a*"), "must not end with '*'"),
        (cookie("a;b"), "must not contain ';'"),
        (Condition::PathPrefix("beta".into()), "must start with /"),
        (Condition::PathPrefix("/a?b".into()), "must not contain '?'"),
    ] {
        let rejected = Rules::new(vec![with_fallback(condition)]).unwrap_err();
        assert!(rejected.to_string().contains(message), "{rejected}");
    }
    let many = |count| (0..count).map(|number| with_fallback(header(&format!("x{number}"))));
    assert!(Rules::new(many(16).collect()).is_ok());
    assert!(Rules::new(many(17).collect()).is_err());
    assert!(Rules::new(many(1).chain(many(1)).collect()).is_err());
}

#[test]
fn rules_are_part_of_the_route_and_survive_weight_changes() {
    let mut world = World::with_rules(&["v3"]);
    let repeated = world.routed(&set_rules("s", &["v3"], change())).unwrap();
    assert_eq!(repeated.effect, Effect::Unchanged);
    let routed = world.routed(&set_rules("s", &["v2", "v3"], change()));
    assert_eq!(routed.unwrap().changes[0].kind, ChangeKind::Rules);
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:DARK v3:DARK");
    world.shift(switch("v2")).unwrap();
    assert_eq!(world.rules(), "v2 v3");
    world
        .apply(&rollback("s", Undo::Since(repeated.revision)))
        .unwrap();
    assert_eq!(world.rules(), "v3");
    let view = world.registry.view(&service("s")).unwrap();
    assert!(view.for_group(&group("v1")).unwrap().route.rules.is_empty());
}

#[test]
fn new_rule_needs_a_ready_instance_and_an_old_one_keeps_its_group() {
    let mut world = World::with_rules(&["v2"]);
    let unknown = world.rejected(&set_rules("s", &["v9"], forced()));
    assert_eq!(unknown.kind(), RejectionKind::NotFound);
    world.apply(&deregister(world.lease("s", "v2-0"))).unwrap();
    world
        .apply(&set_rules("s", &["v3", "v2"], change()))
        .unwrap();
    assert_eq!(round_trip(&world.registry), world.registry);
    world.apply(&set_rules("s", &[], change())).unwrap();
    assert_eq!(world.groups("s"), "v1:ACTIVE v3:DARK");

    world
        .apply(&suspect(vec![world.lease("s", "v3-0")]))
        .unwrap();
    let rejected = world.rejected(&set_rules("s", &["v3"], change()));
    assert_eq!(rejected.kind(), RejectionKind::NotReady);
    let routed = world.routed(&set_rules("s", &["v3"], forced())).unwrap();
    assert!(routed.warnings[0].text.contains("no ready instance"));
}

#[test]
fn rollback_removes_the_rules_of_a_group_with_or_without_weight() {
    let mut world = World::with_rules(&["v1", "v2", "v3"]);
    world.apply(&roll_back("v3")).unwrap();
    assert_eq!(world.rules(), "v1 v2");
    world.shift(canary("v2", 1_000)).unwrap();
    world.rollback().unwrap();
    assert_eq!(world.rules(), "v1");

    let rejected = world.rejected(&set_rules("s", &["v1", "v2"], forced()));
    assert!(matches!(rejected, Rejection::RolledBack { .. }));
    world
        .apply(&set_rules("s", &["v1", "v2"], redeployed()))
        .unwrap();
    world.redeploy(switch("v2")).unwrap();
    world.rejected(&roll_back("v1"));
    assert_eq!(world.groups("s"), "v1:STANDBY v2:ACTIVE v3:ROLLED_BACK");
    assert_eq!(world.rules(), "v1 v2");
}

#[test]
fn rule_for_a_dark_group_is_not_a_deploy() {
    let mut world = World::with(&[("v1", 1), ("v2", 1), ("v3", 1)]);
    world.shift(switch("v2")).unwrap();
    world.apply(&set_rules("s", &["v3"], change())).unwrap();
    world.rollback().unwrap();
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:ROLLED_BACK v3:DARK");
    assert_eq!(world.rules(), "v3");
}

#[test]
fn restored_route_has_no_rule_to_a_group_that_was_rolled_back_or_torn_down() {
    for end in [roll_back("v2"), teardown("s", "v2", change())] {
        let mut world = World::with_rules(&["v3"]);
        world
            .apply(&set_rules("s", &["v2", "v3"], change()))
            .unwrap();
        let with_both = world.route_revision("s");
        world.apply(&end).unwrap();
        assert_eq!(world.rules(), "v3");
        assert!(world.route_revision("s") > with_both);
        let routed = world.routed(&rollback("s", Undo::Since(with_both)));
        assert!(
            routed.unwrap().warnings[0]
                .text
                .contains("was not restored")
        );
        assert_eq!(world.rules(), "v3");
    }
}

#[test]
fn rules_change_during_a_rollout_and_end_with_its_canary() {
    for is_aborted in [true, false] {
        let mut world = World::rolling_out();
        let rollout = world.rollout();
        world
            .apply(&set_rules("s", &["v2", "v3"], change()))
            .unwrap();
        assert_eq!(world.rollout(), rollout);
        world.apply(&world.move_to(Move::Advance)).unwrap();
        assert_eq!(world.rules(), "v2 v3");
        let end = if is_aborted {
            update_rollout(Action::Abort)
        } else {
            world.move_to(Move::RollBack)
        };
        world.apply(&end).unwrap();
        assert_eq!(world.rules(), "v3");
    }
}

#[test]
fn reported_route_restores_rules_and_bucket_order() {
    let reported = KnownRoute {
        rules: rules_to(&["v3"]),
        bucket_order: vec![group("v2"), group("v9"), group("v1")],
        ..known(7, 900, &[("v1", 2_000), ("v2", 8_000)])
    };
    let mut world = World::default();
    world
        .apply(&register_with_route("v1", "a", reported))
        .unwrap();
    assert_eq!(world.rules(), "v3");
    assert_eq!(world.buckets(), "v2=0..8000 v1=8000..10000");
    assert_eq!(round_trip(&world.registry), world.registry);
}

#[test]
fn newest_release_has_the_lowest_buckets_whatever_its_name() {
    for (old, new) in [("v1", "v2"), ("v2", "v10")] {
        let mut world = World::with(&[(old, 1), (new, 1), ("v3", 1)]);
        world.shift(canary(new, 2_000)).unwrap();
        assert_eq!(world.buckets(), format!("{new}=0..2000 {old}=2000..10000"));
        world.shift(canary(new, 9_000)).unwrap();
        let before = world.buckets();
        assert_eq!(before, format!("{new}=0..9000 {old}=9000..10000"));
        world
            .shift(weights(&[(old, 990), (new, 8_910), ("v3", 100)]))
            .unwrap();
        assert!(world.buckets().starts_with(&format!("v3=0..100 {new}=")));
        world.rollback().unwrap();
        assert_eq!(world.buckets(), before);
    }
}
