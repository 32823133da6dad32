//! Tests for the deploy rules in `docs/reference/deploys.md`.

use std::time::Duration;

use trimtab_registry::command::{
    Command, KnownRoute, ServiceShift, StartRollout, Teardown, TeardownTarget,
};
use trimtab_registry::deploy::Analysis;
use trimtab_registry::notice::Verb;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::RejectionKind;
use trimtab_registry::revision::Position;
use trimtab_registry::rollout::{Action, Plan};

use crate::registration::{known, register_with_route};
use crate::rollout::{start, start_request, update_rollout};
use crate::world::*;

fn releases() -> World {
    World::with(&[("a", 4), ("b", 4), ("c", 4)])
}

fn bake(name: &str) -> Command {
    Command::StartRollout(StartRollout {
        plan: Plan {
            is_bake: true,
            ..Plan::default()
        },
        ..start_request(&[("s", name)])
    })
}

/// Returns both commands that deploy a release gradually.
fn gradual_deploys(name: &str) -> [Command; 2] {
    let request = ServiceShift {
        min_ready: Some(1),
        ..to("s", canary(name, 100))
    };
    [shift(vec![request], change()), start(&[("s", name)])]
}

fn stop(world: &mut World, ids: &[&str]) {
    for id in ids {
        world.apply(&deregister(world.lease("s", id))).unwrap();
    }
}

/// Returns the groups that a teardown would remove.
fn selected(world: &World, target: TeardownTarget) -> Vec<String> {
    let command = Command::Teardown(Teardown {
        service: service("s"),
        target,
        end_streams_after: Duration::ZERO,
        expected: None,
        change: change(),
    });
    match world.registry.plan(&command).unwrap() {
        Outcome::TornDown { groups, .. } => groups.iter().map(ToString::to_string).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn new_deploy_rolls_back_an_unfinished_canary() {
    for first in gradual_deploys("b") {
        for second in gradual_deploys("c") {
            let mut world = releases();
            world.apply(&first).unwrap();
            world.apply(&second).unwrap();
            assert!(world.groups("s").contains("b:ROLLED_BACK"));

            world.rollback().unwrap();
            assert_eq!(world.groups("s"), "a:ACTIVE b:ROLLED_BACK c:ROLLED_BACK");
        }
    }
}

#[test]
fn new_deploy_keeps_a_deliberate_split_and_its_buckets() {
    for deploy in gradual_deploys("c") {
        let mut world = releases();
        let split = world.shift(weights(&[("a", 3_333), ("b", 6_667)])).unwrap();
        world.apply(&deploy).unwrap();

        assert_eq!(
            world.rollback().unwrap().changes[0].after,
            split.changes[0].after
        );
    }
}

#[test]
fn rollback_keeps_a_rebalanced_split_despite_rounding_in_later_steps() {
    let mut world = releases();
    let split = weights(&[("a", 5_000), ("b", 5_000)]);
    let rebalanced = weights(&[("a", 1_000), ("b", 4_000), ("c", 5_000)]);
    for target in [split, canary("c", 5_000), rebalanced, canary("c", 9_997)] {
        world
            .apply(&shift(vec![to("s", target)], forced()))
            .unwrap();
    }
    assert_eq!(world.weights("s"), "a=1 b=2 c=9997");

    world.rollback().unwrap();
    assert_eq!(world.weights("s"), "a=2000 b=8000");
}

#[test]
fn new_deploy_waits_for_a_shipped_release_to_be_accepted() {
    for deploy in gradual_deploys("c") {
        let mut world = releases();
        world.shift(switch("b")).unwrap();
        world.apply(&bake("b")).unwrap();

        let rejection = world.rejected(&deploy);
        assert_eq!(rejection.kind(), RejectionKind::NotReady);
        assert!(rejection.overrides().is_empty());

        world.apply(&update_rollout(Action::Promote)).unwrap();
        world.apply(&deploy).unwrap();
        assert_eq!(world.weights("s"), "b=9900 c=100");
    }
}

#[test]
fn interrupting_a_bake_does_not_make_its_release_the_next_control() {
    let mut world = releases();
    world.shift(switch("b")).unwrap();
    world.apply(&bake("b")).unwrap();
    world.shift(weights(&[("a", 5_000), ("b", 5_000)])).unwrap();

    for deploy in gradual_deploys("c") {
        let rejection = world.rejected(&deploy);
        assert_eq!(rejection.kind(), RejectionKind::NotReady);
        assert_eq!(rejection.next_steps()[0].verb, Verb::Bake);
    }
    world.apply(&start(&[("s", "b")])).unwrap();
}

#[test]
fn new_deploy_is_refused_halfway_through_a_rolling_replacement() {
    let mut world = releases();
    world.shift(canary("b", 7_500)).unwrap();
    stop(&mut world, &["a-0", "a-1", "a-2"]);

    for deploy in gradual_deploys("c") {
        let rejection = world.rejected(&deploy);
        assert_eq!(rejection.kind(), RejectionKind::NotReady);
        let steps = rejection.next_steps();
        assert!(steps.iter().all(|step| step.verb != Verb::Rollback));
    }
    world.shift(switch("c")).unwrap();
}

#[test]
fn unfinished_deploy_does_not_block_a_switch_once_every_weighted_release_is_down() {
    for target in [canary("b", 2_500), switch("b")] {
        let mut world = World::with(&[("a", 1), ("b", 1), ("c", 1)]);
        world.shift(target).unwrap();
        world.apply(&bake("b")).unwrap();
        stop(&mut world, &["a-0", "b-0"]);

        world.shift(switch("c")).unwrap();
    }
}

#[test]
fn deploying_the_previous_release_suggests_a_rollback() {
    for target in [canary("b", 2_500), canary("b", 9_950), switch("b")] {
        let mut world = releases();
        world.shift(target).unwrap();
        world.apply(&bake("b")).unwrap();

        for revert in gradual_deploys("a") {
            let steps = world.rejected(&revert).next_steps();
            assert_eq!(describe_step(&steps[0]), "To go back to a: Rollback s b");
        }
    }
}

#[test]
fn return_warns_that_a_rollback_will_not_undo_it() {
    let mut world = releases();
    assert_eq!(world.shift(switch("b")).unwrap().warnings, []);

    let warnings = describe_notices(&world.shift(switch("a")).unwrap().warnings);
    assert!(warnings.contains("a return to a"), "{warnings}");

    let rejection = world.rejected(&rollback("s", Undo::Group(Some(group("a")))));
    let steps = rejection.next_steps();
    assert_eq!(steps[0].verb, Verb::RestoreRoute);
    assert_eq!(steps[1].verb, Verb::Shift);
}

#[test]
fn bake_after_a_return_does_not_supply_the_name_to_roll_back() {
    let mut world = releases();
    world.shift(switch("b")).unwrap();
    world.shift(weights(&[("a", 1_000), ("b", 9_000)])).unwrap();
    world.apply(&bake("b")).unwrap();

    let steps = world.rollback().unwrap_err().next_steps();
    let choices = Vec::from_iter(steps.iter().map(describe_step));
    assert_eq!(choices, ["If b is at fault: Rollback s b"]);
}

#[test]
fn naming_the_previous_release_is_an_error_even_after_its_teardown() {
    let mut world = World::with(&[("a", 1), ("b", 1)]);
    world.shift(switch("b")).unwrap();
    world.apply(&teardown("s", "a", change())).unwrap();
    stop(&mut world, &["a-0"]);
    world.add_instances("s", "a", 1);

    let rejection = world.rejected(&rollback("s", Undo::Group(Some(group("a")))));
    assert_eq!(rejection.next_steps()[0].verb, Verb::Switch);
    world.shift(switch("a")).unwrap();
}

#[test]
fn withdrawn_release_needs_redeploy() {
    let mut world = releases();
    world.shift(canary("b", 100)).unwrap();
    world.shift(switch("a")).unwrap();
    assert_eq!(world.groups("s"), "a:ACTIVE b:WITHDRAWN c:DARK");

    let rejection = world.rejected(&shift(vec![to("s", switch("b"))], forced()));
    assert_eq!(rejection.overrides(), ["redeploy"]);
}

#[test]
fn emergency_switch_during_a_bake_needs_no_flag_and_stays_in_effect() {
    let mut world = releases();
    world.shift(switch("b")).unwrap();
    world.apply(&bake("b")).unwrap();
    world.shift(switch("a")).unwrap();

    let finish = Command::Teardown(Teardown {
        service: service("s"),
        target: TeardownTarget::ReplacedBy(group("b")),
        end_streams_after: Duration::ZERO,
        expected: None,
        change: change(),
    });
    let [canary_again, _] = gradual_deploys("b");
    let switch_again = shift(vec![to("s", switch("b"))], change());
    for job_step in [canary_again, bake("b"), switch_again, finish] {
        world.rejected(&job_step);
    }

    world.shift(switch("c")).unwrap();
    world.rollback().unwrap();
    assert_eq!(world.weights("s"), "a=10000");
}

#[test]
fn new_deploy_never_replaces_a_multi_service_rollout() {
    let mut world = releases();
    world.add_instances("t", "a", 4);
    world.add_instances("t", "b", 4);
    world.apply(&start(&[("s", "b"), ("t", "b")])).unwrap();

    for deploy in gradual_deploys("c") {
        assert_eq!(world.rejected(&deploy).kind(), RejectionKind::NotReady);
    }
}

#[test]
fn member_of_a_standing_split_can_be_analyzed_and_rolled_back() {
    for analysis in [bake("b"), start(&[("s", "b")])] {
        let mut world = releases();
        world.shift(weights(&[("a", 5_000), ("b", 5_000)])).unwrap();
        world.shift(canary("c", 100)).unwrap();
        world.rejected(&analysis);
        world.rollback().unwrap();

        world.apply(&analysis).unwrap();
        world.rollback().unwrap();
        assert_eq!(world.weights("s"), "a=10000");
    }
}

#[test]
fn teardown_selects_standby_and_rolled_back_releases() {
    let names = ["oldest", "target", "bad", "withdrawn", "live", "dark"];
    let mut world = World::with(&names.map(|name| (name, 1)));
    for name in ["target", "withdrawn", "target", "bad"] {
        world.shift(switch(name)).unwrap();
    }
    world.rollback().unwrap();
    world.shift(switch("live")).unwrap();

    assert_eq!(selected(&world, TeardownTarget::Old), ["bad", "oldest"]);
    let all = TeardownTarget::ReplacedBy(group("live"));
    assert_eq!(
        selected(&world, all),
        ["bad", "oldest", "target", "withdrawn"]
    );
}

#[test]
fn teardown_keeps_a_withdrawn_release_unless_it_names_the_deployed_one() {
    let mut world = releases();
    world.shift(switch("b")).unwrap();
    world.shift(switch("a")).unwrap();

    for target in [TeardownTarget::Old, TeardownTarget::ReplacedBy(group("a"))] {
        assert!(selected(&world, target).is_empty());
    }
}

#[test]
fn teardown_that_the_next_deploy_overtook_keeps_its_rollback_target() {
    for next in [canary("next", 2_500), switch("next")] {
        let names = ["old", "withdrawn", "shipped", "next"];
        let mut world = World::with(&names.map(|name| (name, 1)));
        for name in ["withdrawn", "old", "shipped"] {
            world.shift(switch(name)).unwrap();
        }
        world.shift(next).unwrap();
        world.apply(&bake("next")).unwrap();

        let late = TeardownTarget::ReplacedBy(group("shipped"));
        assert_eq!(selected(&world, late), ["old"]);
    }
}

#[test]
fn record_survives_data_loss_but_its_verdict_does_not() {
    let mut lost = releases();
    lost.shift(switch("b")).unwrap();
    lost.apply(&bake("b")).unwrap();
    lost.apply(&update_rollout(Action::Promote)).unwrap();
    let report = KnownRoute {
        deploy: lost.registry.view(&service("s")).unwrap().deploy,
        withdrawn: vec![group("c")],
        ..known(7, 900, &[("b", 10_000)])
    };

    let mut world = World::default();
    world
        .apply(&register_with_route("b", "b-0", report))
        .unwrap();
    world.add_instances("s", "a", 1);
    world.add_instances("s", "c", 1);
    assert_eq!(world.groups("s"), "a:STANDBY b:ACTIVE c:WITHDRAWN");
    let deploy = world.registry.service(&service("s")).unwrap().deploy();
    assert_eq!(deploy.unwrap().analysis, Analysis::NotStarted);

    world.rollback().unwrap();
    assert_eq!(world.weights("s"), "a=10000");
}

#[test]
fn recovered_service_without_a_record_is_not_a_first_deploy() {
    let mut world = World::default();
    let report = known(7, 900, &[("b", 10_000)]);
    world
        .apply(&register_with_route("b", "b-0", report))
        .unwrap();
    world.add_instances("s", "a", 1);

    world.rejected(&bake("b"));
    world.rejected(&start(&[("s", "b")]));
}

#[test]
fn any_member_of_a_recovered_split_without_a_record_can_be_rolled_back() {
    for (name, rest) in [("a", "b=10000"), ("b", "a=10000")] {
        let mut world = World::default();
        let report = known(7, 900, &[("a", 5_000), ("b", 5_000)]);
        world
            .apply(&register_with_route("b", "b-0", report))
            .unwrap();
        world.add_instances("s", "a", 1);

        world
            .routed(&rollback("s", Undo::Group(Some(group(name)))))
            .unwrap();
        assert_eq!(world.weights("s"), rest);
    }
}

#[test]
fn forced_hotfix_rolls_back_to_the_last_accepted_release() {
    let mut world = releases();
    world.shift(switch("b")).unwrap();
    world.apply(&bake("b")).unwrap();
    world
        .apply(&shift(vec![to("s", switch("c"))], forced()))
        .unwrap();

    world.rollback().unwrap();
    assert_eq!(world.groups("s"), "a:ACTIVE b:WITHDRAWN c:ROLLED_BACK");
}

#[test]
fn rolling_back_the_only_fallback_needs_force() {
    let mut world = World::with(&[("a", 1), ("b", 1)]);
    world.shift(switch("b")).unwrap();
    world.shift(switch("a")).unwrap();
    stop(&mut world, &["a-0"]);

    let rejection = world.rejected(&rollback("s", Undo::Group(Some(group("b")))));
    assert_eq!(rejection.overrides(), ["force"]);
}

#[test]
fn restored_record_does_not_block_the_reported_route() {
    let withdraw = shift(vec![to("s", switch("a"))], change());
    for (last_command, reported) in [(bake("b"), "c"), (withdraw, "b")] {
        let mut world = releases();
        world.shift(switch("b")).unwrap();
        world.apply(&last_command).unwrap();
        let at = Position {
            index: 1_000,
            term: TERM,
        };
        world.registry.rebase_revisions(at).unwrap();

        let report = known(7, 900, &[(reported, 10_000)]);
        world
            .apply(&register_with_route(reported, "new", report))
            .unwrap();
        world.shift(weights(&[(reported, 10_000)])).unwrap();
    }
}

#[test]
fn adopting_the_reported_route_also_adopts_its_record() {
    let mut restored = releases();
    restored.shift(switch("b")).unwrap();
    let mut lost = World {
        registry: restored.registry.clone(),
        ..World::default()
    };
    lost.rollback().unwrap();
    lost.shift(switch("c")).unwrap();
    let report = KnownRoute {
        deploy: lost.registry.view(&service("s")).unwrap().deploy,
        rolled_back: vec![group("b")],
        ..known(7, 900, &[("c", 10_000)])
    };

    let at = Position {
        index: 1_000,
        term: TERM,
    };
    restored.registry.rebase_revisions(at).unwrap();
    restored
        .apply(&register_with_route("c", "new", report))
        .unwrap();
    restored.shift(weights(&[("c", 10_000)])).unwrap();

    restored.rollback().unwrap();
    assert_eq!(restored.groups("s"), "a:ACTIVE b:ROLLED_BACK c:ROLLED_BACK");
}

#[test]
fn control_is_too_small_for_automatic_moves_exactly_when_it_is_for_a_rollback() {
    for (new_instances, stopped, is_too_small) in
        [(4, 1, false), (4, 2, true), (12, 0, true), (2, 2, false)]
    {
        let mut world = World::with(&[("a", 4), ("b", new_instances)]);
        world
            .apply(&shift(vec![to("s", switch("b"))], forced()))
            .unwrap();
        world.apply(&bake("b")).unwrap();
        stop(&mut world, &["a-0", "a-1"][..stopped]);

        let service = world.registry.service(&service("s")).unwrap();
        let before = service.history().find_map(|change| change.before.clone());
        let shortages = service.rollback_shortages(&before.unwrap());
        let control = service.check_control(&world.rollout().canaries[0]);
        assert_eq!([control.is_err(), !shortages.is_empty()], [is_too_small; 2]);
    }
}
