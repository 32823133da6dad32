//! Tests for starting rollouts, and for the leader moves and operator actions that drive them.

use std::sync::Arc;

use trimtab_registry::command::{
    Change, Command, KnownRoute, MoveRollout, NewCanary, Register, ServiceShift, StartRollout,
    UpdateRollout,
};
use trimtab_registry::history::Provenance;
use trimtab_registry::outcome::{Effect, Outcome};
use trimtab_registry::rejection::RejectionKind;
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::{Action, Cause, Finding, Move, Phase, Plan, Rollout, State};
use trimtab_registry::route::Weights;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use crate::world::*;

/// Builds a request to roll out each `(service, group)` with the default plan.
pub(crate) fn start_request(canaries: &[(&str, &str)]) -> StartRollout {
    let canaries = canaries.iter().map(|(service_name, name)| NewCanary {
        service: service(service_name),
        group: group(name),
    });
    StartRollout {
        canaries: canaries.collect(),
        plan: Plan::default(),
        restart: false,
        change: change(),
    }
}

pub(crate) fn start(canaries: &[(&str, &str)]) -> Command {
    Command::StartRollout(start_request(canaries))
}

pub(crate) fn update_request(service_name: &str, action: Action, change: Change) -> UpdateRollout {
    UpdateRollout {
        service: service(service_name),
        action,
        expected_id: None,
        group: None,
        checked_step: None,
        change,
    }
}

pub(crate) fn update_rollout(action: Action) -> Command {
    Command::UpdateRollout(update_request("s", action, change()))
}

/// Builds a leader's move for the service's latest rollout.
pub(crate) fn move_request(registry: &Registry, service_name: &str, to: Move) -> MoveRollout {
    let rollout = registry
        .rollouts()
        .for_service(&service(service_name))
        .next();
    MoveRollout {
        term: TERM,
        id: rollout.map(|rollout| rollout.id).unwrap_or_default(),
        from: rollout.map(|rollout| rollout.revision).unwrap_or_default(),
        to,
        finding: match to {
            Move::Advance => Finding::new(Cause::None, "a verdict"),
            _ => Finding::new(Cause::Check, "a reason"),
        },
        checkpoint: vec![1, 2, 3].into(),
        at: Timestamp::from_millis(1_700_000_060_000),
    }
}

impl World {
    /// Creates service "s" with groups v1, v2 and v3, and starts rolling out v2.
    pub(crate) fn rolling_out() -> Self {
        let mut world = Self::with(&[("v1", 4), ("v2", 4), ("v3", 4)]);
        world.apply(&start(&[("s", "v2")])).unwrap();
        world
    }

    pub(crate) fn rollout(&self) -> Arc<Rollout> {
        let mut rollouts = self.registry.rollouts().for_service(&service("s"));
        Arc::clone(rollouts.next().unwrap())
    }

    pub(crate) fn move_to(&self, to: Move) -> Command {
        Command::MoveRollout(move_request(&self.registry, "s", to))
    }

    pub(crate) fn apply_move(&mut self, to: Move) {
        self.apply(&self.move_to(to)).unwrap();
    }

    /// Formats the rollout state and weights for "s", as in "held: v1=9900 v2=100".
    pub(crate) fn summary(&self) -> String {
        format!("{}: {}", self.rollout().state(), self.weights("s"))
    }

    pub(crate) fn remove(&mut self, service_name: &str, ids: &[&str]) {
        for id in ids {
            self.apply(&deregister(self.lease(service_name, id)))
                .unwrap();
        }
    }
}

#[test]
fn each_step_changes_state_and_weights_at_one_revision() {
    let mut world = World::rolling_out();
    for share in [100, 500, 2_500, 5_000, 9_000] {
        let rest = 10_000 - share;
        assert_eq!(
            world.summary(),
            format!("progressing: v1={rest} v2={share}")
        );
        assert_eq!(world.rollout().revision, world.route_revision("s"));
        world.apply_move(Move::Advance);
    }
    assert_eq!(world.summary(), "completed: v2=10000");
    assert_eq!(world.groups("s"), "v1:STANDBY v2:ACTIVE v3:DARK");
    assert_eq!(world.rollout().checkpoint, vec![1, 2, 3]);
    world.rejected(&world.move_to(Move::RollBack));
}

#[test]
fn move_with_a_stale_term_or_revision_is_rejected() {
    let mut world = World::rolling_out();
    let advance = move_request(&world.registry, "s", Move::Advance);
    world.rejected(&Command::MoveRollout(MoveRollout {
        term: TERM - 1,
        ..advance.clone()
    }));
    let advance = Command::MoveRollout(advance);
    world.apply(&advance).unwrap();
    assert_eq!(world.rejected(&advance).kind(), RejectionKind::Outdated);

    let advance = world.move_to(Move::Advance);
    world.apply(&update_rollout(Action::Pause)).unwrap();
    world.rejected(&advance);
    for to in [Move::Advance, Move::Hold, Move::Continue] {
        world.rejected(&world.move_to(to));
    }
    world.apply_move(Move::RollBack);
    assert_eq!(world.summary(), "rolled back: v1=10000");
}

/// If the canary starts above the first step's share, that step shifts traffic to the control.
#[test]
fn first_step_waits_with_a_reason_if_the_control_cannot_take_its_share() {
    let mut world = World::with(&[("v1", 4), ("v2", 4)]);
    world.add_instances("t", "v1", 200);
    world.add_instances("t", "v2", 1);
    world.shift(canary("v2", 5_000)).unwrap();
    world.apply(&start(&[("s", "v2"), ("t", "v2")])).unwrap();
    world.remove("s", &["v1-0", "v1-1"]);
    world.register("t", "v2", "late");

    world.rejected(&world.move_to(Move::Advance));
    let reason = world
        .registry
        .check_next_step(&world.rollout())
        .unwrap_err();
    assert_eq!(reason.cause, Cause::ControlTooSmall);
    assert!(
        reason.message().starts_with("s v1 is not ready for 99%"),
        "{reason:?}"
    );

    world.add_instances("s", "v1", 4);
    world.apply_move(Move::Advance);
    assert_eq!(world.summary(), "progressing: v1=9900 v2=100");
}

#[test]
fn steps_wait_for_canary_capacity() {
    let mut world = World::with(&[("v1", 10), ("v2", 2)]);
    let plan = Plan {
        steps: vec![2_500, 5_000],
        ..Plan::default()
    };
    let request = StartRollout {
        plan,
        ..start_request(&[("s", "v2")])
    };
    world.apply(&Command::StartRollout(request)).unwrap();
    assert_eq!(world.summary(), "starting: v1=10000");
    assert_eq!(world.rollout().finding.cause, Cause::CanaryTooSmall);
    world.rejected(&world.move_to(Move::Advance));

    world.add_instances("s", "v2", 8);
    world.apply_move(Move::Advance);
    let rejection = world.rejected(&world.move_to(Move::Advance)).to_string();
    assert!(
        rejection.contains("capacity of 800, but needs 900"),
        "{rejection}"
    );
    world.add_instances("s", "v2", 9);
    world.apply_move(Move::Advance);
    assert_eq!(world.summary(), "progressing: v1=5000 v2=5000");
    let rejection = world.rejected(&update_rollout(Action::Promote)).to_string();
    assert!(rejection.ends_with("Start more instances"), "{rejection}");
}

#[test]
fn shrunken_control_blocks_steps_above_25_percent_until_promoted() {
    let mut world = World::rolling_out();
    world.remove("s", &["v1-0", "v1-1"]);
    world.apply_move(Move::Advance);
    world.apply_move(Move::Advance);
    let rejection = world.rejected(&world.move_to(Move::Advance)).to_string();
    assert!(
        rejection.contains("would be unable to handle a rollback"),
        "{rejection}"
    );
    world.apply(&update_rollout(Action::PromoteAll)).unwrap();
    assert_eq!(world.summary(), "completed: v2=10000");
    let message = &world.rollout().finding.message();
    assert!(message.contains("without a verdict"), "{message}");
}

#[test]
fn rollback_to_a_control_without_ready_instances_needs_force() {
    let mut world = World::rolling_out();
    world.remove("s", &["v1-0", "v1-1", "v1-2", "v1-3"]);
    world.rejected(&world.move_to(Move::RollBack));
    world.rejected(&update_rollout(Action::Abort));
    let abort = update_request("s", Action::Abort, forced());
    world.apply(&Command::UpdateRollout(abort)).unwrap();
    assert_eq!(world.summary(), "rolled back: v1=10000");
}

#[test]
fn second_start_joins_the_same_group_and_replaces_another() {
    let mut world = World::rolling_out();
    world.apply_move(Move::Advance);
    let first = world.rollout();
    let joined = world.apply(&start(&[("s", "v2")])).unwrap();
    assert!(matches!(joined, Outcome::Rollout { joined: true, rollout, .. } if rollout == first));

    // Rolling back v2 would give v1 all traffic, leaving nothing to roll out.
    world.rejected(&start(&[("s", "v1")]));
    world.apply(&start(&[("s", "v3")])).unwrap();
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:ROLLED_BACK v3:DARK");
    let replaced = world.registry.rollouts().get(first.id).unwrap();
    assert_eq!(replaced.state(), State::RolledBack);
    world.apply_move(Move::Advance);
    assert_eq!(world.summary(), "progressing: v1=9900 v3=100");
}

#[test]
fn start_joins_a_completed_rollout_only_while_its_group_has_all_traffic() {
    let mut world = World::rolling_out();
    world.apply(&update_rollout(Action::PromoteAll)).unwrap();
    world.apply(&start(&[("s", "v2")])).unwrap();
    assert_eq!(world.summary(), "completed: v2=10000");
    world.shift(switch("v3")).unwrap();
    world.rejected(&update_rollout(Action::Abort));

    let stale = world.rejected(&start(&[("s", "v2")]));
    assert_eq!(stale.overrides(), ["redeploy"]);
    let redeploy = StartRollout {
        change: redeployed(),
        ..start_request(&[("s", "v2")])
    };
    world.apply(&Command::StartRollout(redeploy)).unwrap();
    assert_eq!(world.summary(), "progressing: v2=100 v3=9900");
}

#[test]
fn group_that_was_rolled_back_needs_redeploy() {
    let mut world = World::rolling_out();
    world.apply_move(Move::RollBack);
    let rejection = world.rejected(&start(&[("s", "v2")])).to_string();
    assert!(rejection.contains("(a reason)"), "{rejection}");
    let request = StartRollout {
        change: redeployed(),
        ..start_request(&[("s", "v2")])
    };
    world.apply(&Command::StartRollout(request)).unwrap();
    assert_eq!(world.summary(), "progressing: v1=9900 v2=100");
}

#[test]
fn repeated_requests_start_and_promote_once() {
    let mut world = World::with(&[("v1", 4), ("v2", 4)]);
    let start = Command::StartRollout(StartRollout {
        change: named("start"),
        ..start_request(&[("s", "v2")])
    });
    let promote = Command::UpdateRollout(update_request("s", Action::Promote, named("promote")));
    for command in [&start, &promote, &promote] {
        world.apply(command).unwrap();
    }
    assert_eq!(world.summary(), "progressing: v1=9500 v2=500");
    world.rollback().unwrap();
    let Outcome::Rollout { routed, .. } = world.apply(&start).unwrap() else {
        panic!("expected a rollout outcome");
    };
    assert_eq!(routed.effect, Effect::Replayed);
    assert_eq!(world.summary(), "rolled back: v1=10000");
}

#[test]
fn check_result_only_resumes_its_own_pause() {
    let mut world = World::rolling_out();
    let checked = |step| {
        Command::UpdateRollout(UpdateRollout {
            checked_step: Some(step),
            ..update_request("s", Action::Resume, change())
        })
    };
    world.apply_move(Move::Pause);
    world.rejected(&checked(1));
    world.apply(&update_rollout(Action::Pause)).unwrap();
    world.rejected(&checked(0));
    world.apply(&update_rollout(Action::Resume)).unwrap();
    assert_eq!(resumed_from(&world), Cause::None);

    world.apply_move(Move::Pause);
    world.apply(&checked(0)).unwrap();
    assert_eq!(resumed_from(&world), Cause::Check);
    world.apply_move(Move::Advance);
    assert_eq!(resumed_from(&world), Cause::None);
}

#[test]
fn invalid_plans_are_rejected() {
    let with_steps = |steps: &[u32]| Plan {
        steps: steps.to_vec(),
        ..Plan::default()
    };
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    for (plan, rule) in [
        (with_steps(&[]), "1 to 20 steps"),
        (with_steps(&[0, 500]), "above 0%"),
        (with_steps(&[500, 10_000]), "below 100%"),
        (with_steps(&[500, 500]), "strictly increasing"),
        (with_steps(&[6_000, 9_000]), "start at 50% or less"),
        (
            Plan {
                pause_at: vec![700],
                ..Plan::default()
            },
            "1%,5%,25%,50%,90%",
        ),
        (
            Plan {
                bake_seconds: 0,
                ..Plan::default()
            },
            "between 1 s and 24 h",
        ),
    ] {
        let request = StartRollout {
            plan,
            ..start_request(&[("s", "v2")])
        };
        let rejection = world.rejected(&Command::StartRollout(request)).to_string();
        assert!(rejection.contains(rule), "{rejection}");
    }
}

#[test]
fn live_and_finished_rollouts_are_bounded() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let redeploy = Command::StartRollout(StartRollout {
        change: redeployed(),
        ..start_request(&[("s", "v2")])
    });
    for _ in 0..12 {
        world.apply(&redeploy).unwrap();
        world.apply_move(Move::RollBack);
    }
    assert_eq!(
        world.registry.rollouts().for_service(&service("s")).count(),
        10
    );
    assert_eq!(world.registry.rollouts().closed().count(), 10);
    for name in (0..1_000).map(|number| format!("s{number}")) {
        world.register(&name, "v1", &format!("{name}-a"));
        world.register(&name, "v2", &format!("{name}-b"));
        world.apply(&start(&[(&name, "v2")])).unwrap();
    }
    assert_eq!(world.rejected(&redeploy).kind(), RejectionKind::Full);
}

#[test]
fn deploy_is_still_guarded_after_the_registry_loses_its_data() {
    let shares = [(group("v1"), 7_500), (group("v2"), 2_500)];
    let known_route = KnownRoute {
        cluster: 7,
        revision: Revision(9),
        received_at: Timestamp::UNIX_EPOCH,
        weights: Weights::new(shares).unwrap(),
        policy: Default::default(),
        provenance: Provenance::Changed,
        rules: Default::default(),
        bucket_order: Vec::new(),
        rolled_back: Vec::new(),
        withdrawn: Vec::new(),
        deploy: None,
        baseline: None,
    };
    let mut world = World::with(&[]);
    let report = Register {
        service: service("s"),
        instance: spec("v1", "v1-0"),
        ttl: Default::default(),
        at: Timestamp::UNIX_EPOCH,
        known_route: Some(Box::new(known_route)),
        started: None,
    };
    world.apply(&Command::Register(report)).unwrap();
    world.add_instances("s", "v2", 1);

    let bake = Command::StartRollout(StartRollout {
        plan: Plan {
            is_bake: true,
            ..Plan::default()
        },
        ..start_request(&[("s", "v2")])
    });
    let switch = ServiceShift {
        min_ready: Some(1),
        ..to("s", switch("v2"))
    };
    let switch = shift(vec![switch], change());
    world.apply(&bake).unwrap();
    assert_eq!(world.rejected(&switch).overrides(), ["force"]);

    world.apply(&update_rollout(Action::Promote)).unwrap();
    world.apply(&switch).unwrap();
    world.apply(&bake).unwrap();
    assert_eq!(world.summary(), "progressing: v2=10000");
}

fn resumed_from(world: &World) -> Cause {
    match world.rollout().phase {
        Phase::Climbing(climb) => climb.resumed_from,
        phase => panic!("{phase:?}"),
    }
}
