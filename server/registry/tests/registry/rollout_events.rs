//! Tests for how rollouts interact with other commands.

use trimtab_registry::command::{Change, Command, StartRollout, UpdateRollout};
use trimtab_registry::limits::{GROUPS_MAX, LIVE_ROLLOUTS_MAX, MONITORED_ROLLOUTS_MAX};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::RollbackBlocked;
use trimtab_registry::revision::Position;
use trimtab_registry::rollout::{Action, Cause, Move, Plan, State};
use trimtab_registry::text::Identity;

use crate::rollback::rollback_blocked;
use crate::rollout::{move_request, start, start_request, update_request, update_rollout};
use crate::world::*;

fn abort_v2() -> Command {
    Command::UpdateRollout(UpdateRollout {
        group: Some(group("v2")),
        ..update_request("s", Action::Abort, change())
    })
}

/// Returns a v2 rollout in each state that allows a rollback. v1 is the control, and v0 is on
/// standby.
fn in_each_state() -> Vec<World> {
    let moves: [&[Move]; 5] = [
        &[],
        &[Move::Advance],
        &[Move::Advance, Move::Pause],
        &[Move::Advance, Move::Hold],
        &[Move::Advance, Move::Advance],
    ];
    let world = |moves: &[Move]| {
        let mut world = World::with(&[("v0", 4), ("v1", 4), ("v2", 1)]);
        world.shift(switch("v1")).unwrap();
        let plan = Plan {
            steps: vec![5_000],
            ..Plan::default()
        };
        let request = StartRollout {
            plan,
            ..start_request(&[("s", "v2")])
        };
        world.apply(&Command::StartRollout(request)).unwrap();
        world.add_instances("s", "v2", 4);
        moves.iter().for_each(|to| world.apply_move(*to));
        world
    };
    let worlds: Vec<World> = moves.into_iter().map(world).collect();
    let states: Vec<_> = worlds
        .iter()
        .map(|world| world.rollout().state().to_string())
        .collect();
    assert_eq!(
        states,
        ["starting", "progressing", "paused", "held", "completed"]
    );
    worlds
}

/// Starts a single rollout of v2 across services "s" and "t".
fn two_services() -> World {
    let mut world = World::with(&[("v1", 2), ("v2", 2)]);
    world.register("t", "v1", "t-a");
    world.register("t", "v2", "t-b");
    world.apply(&start(&[("t", "v2"), ("s", "v2")])).unwrap();
    world
}

#[test]
fn rollback_and_abort_work_in_each_state() {
    let by_name = rollback("s", Undo::Group(Some(group("v2"))));
    for command in [rollback("s", Undo::Group(None)), by_name, abort_v2()] {
        for mut world in in_each_state() {
            let late_move = world.move_to(Move::Advance);
            world.apply(&command).unwrap();
            assert_eq!(world.summary(), "rolled back: v1=10000", "{command:?}");
            assert_eq!(world.groups("s"), "v0:STANDBY v1:ACTIVE v2:ROLLED_BACK");
            world.rejected(&late_move);
            world.rejected(&update_rollout(Action::Promote));
            world.apply(&abort_v2()).unwrap();
        }
    }
}

#[test]
fn only_an_operators_teardown_supersedes_a_start() {
    for (identity, is_started) in [(Identity::registry(), true), (Identity::default(), false)] {
        let mut world = World::with(&[("v0", 1), ("v1", 1), ("v2", 1)]);
        world.shift(switch("v1")).unwrap();
        let mut request = start_request(&[("s", "v2")]);
        request.change.started = Some(world.registry.applied().revision());

        let mut concurrent = change();
        concurrent.author.identity = identity;
        world.apply(&teardown("s", "v0", concurrent)).unwrap();
        let started = world.apply(&Command::StartRollout(request));
        assert_eq!(started.is_ok(), is_started, "{started:?}");
    }
}

#[test]
fn concurrent_resume_does_not_supersede_a_rollback() {
    let mut world = World::rolling_out();
    let started = Some(world.registry.applied().revision());
    world.apply(&update_rollout(Action::Resume)).unwrap();
    let change = Change {
        started,
        ..change()
    };
    world
        .apply(&rollback_all(&["s"], Undo::Group(None), change))
        .unwrap();
    assert_eq!(world.summary(), "rolled back: v1=10000");
}

#[test]
fn switch_to_another_group_takes_a_live_rollout_over() {
    for mut world in in_each_state().into_iter().take(4) {
        world.shift(switch("v1")).unwrap();
        assert_eq!(world.summary(), "taken over: v1=10000");
        world.rejected(&world.move_to(Move::Advance));
    }
}

#[test]
fn abort_says_that_a_replaced_canary_stays_a_standby_group() {
    let mut world = two_services();
    world.add_instances("s", "v3", 4);
    world.shift(switch("v3")).unwrap_err();
    world.apply(&update_rollout(Action::PromoteAll)).unwrap();
    world.shift(switch("v3")).unwrap();
    let Ok(Outcome::Rollout { routed, .. }) = world.apply(&abort_v2()) else {
        panic!("the abort was rejected");
    };
    let warnings = describe_notices(&routed.warnings);
    assert!(warnings.contains("remains on standby"), "{warnings}");
    assert_eq!(world.groups("s"), "v1:STANDBY v2:STANDBY v3:ACTIVE");
    assert_eq!(world.groups("t"), "v1:ACTIVE v2:ROLLED_BACK");
}

#[test]
fn rollback_of_the_last_step_takes_the_rollout_over() {
    let mut world = World::rolling_out();
    world.apply_move(Move::Advance);
    let warnings = describe_notices(&world.restore_previous_route().unwrap().warnings);
    assert!(
        warnings.contains("is no longer being analyzed"),
        "{warnings}"
    );
    assert_eq!(world.summary(), "taken over: v1=9900 v2=100");
    world.apply(&abort_v2()).unwrap();
    assert_eq!(world.summary(), "rolled back: v1=10000");
}

#[test]
fn rollout_blocks_forced_shifts_and_teardowns_but_allows_policy_changes() {
    let mut world = World::rolling_out();
    let targets = [
        switch("v2"),
        canary("v2", 5_000),
        weights(&[("v1", 10_000)]),
    ];
    let shifts = targets.map(|target| shift(vec![to("s", target)], forced()));
    let teardowns = ["v1", "v2"].map(|name| teardown("s", name, forced()));
    for command in shifts.iter().chain(&teardowns) {
        let rejection = describe_notices(&[(&world.rejected(command)).into()]);
        assert!(
            rejection.contains("Promote s v2") && rejection.contains("Rollback s v2"),
            "{rejection}"
        );
    }
    world.apply(&teardown("s", "v3", change())).unwrap();
    world.apply(&policy("s", full_policy())).unwrap();
    world.apply_move(Move::Advance);
    assert_eq!(world.summary(), "progressing: v1=9500 v2=500");
    world.apply_move(Move::RollBack);
    let view = world.registry.view(&service("s")).unwrap();
    assert_eq!(view.route.policy, full_policy());
}

#[test]
fn rollback_restores_the_weights_of_several_controls() {
    let mut world = World::with(&[("v1", 3), ("v2", 3), ("v3", 6)]);
    world
        .shift(weights(&[("v1", 3_333), ("v2", 6_667)]))
        .unwrap();
    world.apply(&start(&[("s", "v3")])).unwrap();
    (0..4).for_each(|_| world.apply_move(Move::Advance));
    world.apply_move(Move::RollBack);
    assert_eq!(world.summary(), "rolled back: v1=3333 v2=6667");
}

#[test]
fn services_of_one_rollout_move_and_roll_back_together() {
    let mut world = two_services();
    world.apply_move(Move::Advance);
    assert_eq!(world.weights("t"), "v1=9500 v2=500");
    assert_eq!(world.route_revision("s"), world.route_revision("t"));
    assert_eq!(world.rollback().unwrap().changes.len(), 2);
    assert_eq!(world.summary(), "rolled back: v1=10000");
    assert_eq!(world.groups("t"), "v1:ACTIVE v2:ROLLED_BACK");
}

#[test]
fn one_service_can_roll_back_even_if_another_cannot() {
    let mut world = two_services();
    world.remove("t", &["t-a"]);
    let warnings = describe_notices(&world.rollback().unwrap().warnings);
    assert!(
        warnings.contains("t v2 still receives 1% of traffic"),
        "{warnings}"
    );
    assert_eq!(world.summary(), "taken over: v1=10000");
}

#[test]
fn scheduled_teardown_is_canceled_when_the_control_regains_traffic() {
    let mut world = World::with(&[("v1", 2), ("v2", 2)]);
    let plan = Plan {
        teardown_after_seconds: Some(60),
        ..Plan::default()
    };
    let request = StartRollout {
        plan,
        ..start_request(&[("s", "v2")])
    };
    world.apply(&Command::StartRollout(request)).unwrap();
    world.apply(&update_rollout(Action::PromoteAll)).unwrap();
    assert!(world.rollout().awaits_teardown);
    world.redeploy(canary("v1", 100)).unwrap();
    assert_eq!(world.registry.rollouts().open().len(), 0);
}

/// Ships `count` releases with a teardown timer, stopping each one once it has been replaced.
fn complete_with_timers(world: &mut World, name: &str, count: usize) {
    let mut previous = world.register(name, "v0", &format!("{name}-v0"));
    for number in 1..=count {
        let release = format!("v{number}");
        let lease = world.register(name, &release, &format!("{name}-{release}"));

        let mut request = start_request(&[(name, release.as_str())]);
        request.plan.teardown_after_seconds = Some(86_400);
        world.apply(&Command::StartRollout(request)).unwrap();
        let promote = update_request(name, Action::PromoteAll, change());
        world.apply(&Command::UpdateRollout(promote)).unwrap();

        world.apply(&deregister(previous)).unwrap();
        previous = lease;
    }
}

#[test]
fn teardown_timers_do_not_count_toward_the_rollout_limit() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    for number in 0..LIVE_ROLLOUTS_MAX / 20 {
        complete_with_timers(&mut world, &format!("busy{number}"), 20);
    }
    assert_eq!(world.registry.rollouts().open().len(), LIVE_ROLLOUTS_MAX);
    world.apply(&start(&[("s", "v2")])).unwrap();
}

/// Creates a service and starts a rollout with a single step.
fn start_in_new_service(world: &mut World, name: &str) {
    for release in ["v1", "v2"] {
        world.register(name, release, &format!("{name}-{release}"));
    }
    let mut request = start_request(&[(name, "v2")]);
    request.plan.steps = vec![5_000];
    world.apply(&Command::StartRollout(request)).unwrap();
}

fn move_rollout(world: &mut World, name: &str, to: Move) {
    let request = move_request(&world.registry, name, to);
    world.apply(&Command::MoveRollout(request)).unwrap();
}

#[test]
fn rollout_stops_counting_as_live_when_it_completes() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    for number in 0..LIVE_ROLLOUTS_MAX {
        start_in_new_service(&mut world, &format!("busy{number}"));
    }
    let rejection = world.rejected(&start(&[("s", "v2")])).to_string();
    assert!(rejection.contains("limit of 1000"), "{rejection}");

    move_rollout(&mut world, "busy0", Move::Advance);
    world.apply(&start(&[("s", "v2")])).unwrap();
}

#[test]
fn monitored_rollouts_have_their_own_limit() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    for number in 0..MONITORED_ROLLOUTS_MAX {
        let name = format!("busy{number}");
        start_in_new_service(&mut world, &name);
        move_rollout(&mut world, &name, Move::Advance);
    }
    let rejection = world.rejected(&start(&[("s", "v2")])).to_string();
    assert!(rejection.contains("hour of monitoring"), "{rejection}");

    move_rollout(&mut world, "busy0", Move::Finalize);
    world.apply(&start(&[("s", "v2")])).unwrap();
}

#[test]
fn teardown_timers_of_removed_groups_do_not_accumulate() {
    let mut world = World::with(&[]);
    complete_with_timers(&mut world, "s", GROUPS_MAX + 20);
    assert_eq!(world.registry.rollouts().open().len(), GROUPS_MAX - 1);
}

#[test]
fn forgetting_a_service_drops_its_teardown_timers() {
    let mut world = World::with(&[]);
    complete_with_timers(&mut world, "s", 3);
    world.remove("s", &["s-v3"]);
    world.apply(&forget(&["s"])).unwrap();
    assert_eq!(world.registry.rollouts().open().len(), 0);
}

#[test]
fn live_rollout_is_dropped_when_its_last_service_is_forgotten() {
    let mut world = two_services();
    world.remove("t", &["t-a", "t-b"]);
    world.apply(&forget(&["t"])).unwrap();
    assert!(world.rollout().is_live());

    world.remove("s", &["v1-0", "v1-1", "v2-0", "v2-1"]);
    world.apply(&forget(&["s"])).unwrap();
    assert_eq!(world.registry.rollouts().open().len(), 0);
}

#[test]
fn restore_from_a_backup_pauses_live_rollouts() {
    let mut world = World::rolling_out();
    let at = Position {
        index: 1_000,
        term: TERM,
    };
    world.registry.rebase_revisions(at).unwrap();
    let rollout = world.rollout();
    assert_eq!(
        (rollout.state(), rollout.finding.cause),
        (State::Paused, Cause::Restored)
    );
}

#[test]
fn rolling_back_the_control_onto_the_canary_is_rejected_even_with_force() {
    let mut world = World::with(&[("v0", 1), ("v1", 1), ("v2", 1)]);
    world.shift(switch("v1")).unwrap();
    world.apply(&teardown("s", "v0", change())).unwrap();
    world.apply(&start(&[("s", "v2")])).unwrap();
    let undo = || Undo::Group(Some(group("v1")));
    let (cause, _) = rollback_blocked(world.rejected(&rollback("s", undo())));
    assert!(
        matches!(&cause, RollbackBlocked::NotDeployed { deployed, .. } if deployed.as_str() == "v2"),
        "{cause}"
    );
    world.rejected(&rollback_all(&["s"], undo(), forced()));
}

#[test]
fn rolling_back_one_service_after_completion_warns_about_the_others() {
    let mut world = two_services();
    world.apply(&update_rollout(Action::PromoteAll)).unwrap();
    let warnings = describe_notices(&world.rollback().unwrap().warnings);
    assert!(warnings.contains("Rollback t v2"), "{warnings}");
    world.apply(&abort_v2()).unwrap();
    assert_eq!(world.weights("t"), "v1=10000");
    assert_eq!(
        world.rollout().share(),
        10_000,
        "should record the share it reached"
    );
}

#[test]
fn replace_restarts_the_same_group_only_if_the_plan_differs() {
    let mut world = World::rolling_out();
    world.apply_move(Move::Advance);
    let mut request = StartRollout {
        restart: true,
        ..start_request(&[("s", "v2")])
    };
    world
        .apply(&Command::StartRollout(request.clone()))
        .unwrap();
    assert_eq!(world.summary(), "progressing: v1=9500 v2=500");
    request.plan.bake_seconds *= 2;
    world.apply(&Command::StartRollout(request)).unwrap();
    world.apply_move(Move::Advance);
    assert_eq!(world.summary(), "progressing: v1=9900 v2=100");
}
