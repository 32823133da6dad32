//! Tests for callers that disagree about a release, or invent their reports.

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use trimtab_load::load::Load;
use trimtab_load::service_load::{ServiceLoad, UNIDENTIFIED_CALLERS};
use trimtab_load::table::{Row, Sums};
use trimtab_proto::requests::Status;
use trimtab_registry::instance::Instance;
use trimtab_registry::rollout::{Action, Cause, IfHeld, IfNoData, IgnoreRule, Plan, State};

use crate::registry::{Log, bake_for, canary};
use crate::run::{Moment, Run, Summary};

/// What one caller reports. Pairs are ordered as `[control, canary]`.
#[derive(Clone, Copy)]
struct Caller {
    name: &'static str,
    /// Requests per second to each release, if it had all traffic.
    rates: [f64; 2],
    error_rates: [f64; 2],
    status: u16,
    method: &'static str,
    /// Whether the canary's errors all come from its first instance.
    has_one_bad_instance: bool,
    /// The bucket set of the sticky user who gets all the errors.
    set: Option<u8>,
    from_minute: f64,
}

const LOAD_TESTER: Caller = caller("load-tester", 3_000.0, [0.0, 0.0]);
const BILLING: Caller = caller("billing", 5.0, [0.0, 0.2]);

const fn caller(name: &'static str, rate: f64, error_rates: [f64; 2]) -> Caller {
    Caller {
        name,
        rates: [rate; 2],
        error_rates,
        status: 500,
        method: "GET /items",
        has_one_bad_instance: false,
        set: None,
        from_minute: f64::NEG_INFINITY,
    }
}

struct Fixture {
    run: Run,
    callers: Vec<Caller>,
    random: SmallRng,
}

impl Fixture {
    fn new(plan: Plan, callers: &[Caller]) -> Self {
        Self::at_share(25, plan, callers)
    }

    /// Starts a rollout, or a bake at `percent`.
    fn at_share(percent: u32, plan: Plan, callers: &[Caller]) -> Self {
        let mut random = SmallRng::seed_from_u64(1);
        let first_shift = plan.is_bake.then(|| canary("v2", percent));
        let run = Run::start_after(first_shift, Log::new(&["s"], 3), plan, 600, |log, at| {
            reports(log, at, callers, &mut random)
        });
        let callers = callers.to_vec();
        Self {
            run,
            callers,
            random,
        }
    }

    /// Runs for `minutes`, or until the rollout has ended.
    fn run(&mut self, minutes: u32) -> Summary {
        for _ in 0..12 * minutes {
            if self.run.log.rollout().is_live() {
                let at = self.run.moment();
                let load = reports(&self.run.log, at, &self.callers, &mut self.random);
                self.run.add(load);
            }
        }
        self.run.summary()
    }

    #[track_caller]
    fn assert_held_for(&mut self, caller: &str) -> Summary {
        let summary = self.run(40);
        let outcome = (summary.state, self.run.log.rollout().finding.cause);
        assert_eq!(
            outcome,
            (State::Held, Cause::WorseForCaller),
            "{summary:#?}"
        );

        let start = format!("according to {caller}, v2 has");
        assert!(summary.message.starts_with(&start), "{}", summary.message);
        summary
    }

    #[track_caller]
    fn assert_ships_without_a_hold(&mut self) {
        let summary = self.run(40);
        assert!(
            summary.state == State::Completed && !summary.was_held(),
            "{summary:#?}"
        );
    }

    /// Returns the reason in the latest history entry, which is also the audit log's.
    fn recorded_reason(&self) -> String {
        let service = self
            .run
            .log
            .registry
            .service(&"s".parse().unwrap())
            .unwrap();
        let changes = service.history().chain(service.other_changes());
        changes
            .max_by_key(|change| change.revision)
            .unwrap()
            .reason
            .to_string()
    }
}

/// Returns one interval's reports.
fn reports(log: &Log, at: Moment, callers: &[Caller], random: &mut SmallRng) -> ServiceLoad {
    let mut round = |count: f64| (count + random.random::<f64>()) as u64;
    let mut all = ServiceLoad::default();
    for caller in callers
        .iter()
        .filter(|caller| at.minute >= caller.from_minute)
    {
        let mut own = ServiceLoad::default();
        for (side, (group, share)) in [("v1", 1.0 - at.share), ("v2", at.share)]
            .into_iter()
            .enumerate()
        {
            for (number, instance) in log.group(group).into_iter().enumerate() {
                let requests = round(5.0 * caller.rates[side] * share / 3.0);
                let is_spared = caller.has_one_bad_instance && number > 0;
                let errors =
                    round(requests as f64 * caller.error_rates[side] * f64::from(!is_spared));

                for (status, set, requests) in [
                    (200, None, requests - errors),
                    (caller.status, caller.set, errors),
                ] {
                    let sums = Sums {
                        requests,
                        ..Sums::default()
                    };
                    let status = Status::http(status);
                    for load in [&mut all, &mut own] {
                        add(load, instance, caller.method, Row { status, set, sums });
                    }
                }
            }
        }
        all.callers.insert(caller.name.to_owned(), own);
    }
    all
}

/// Adds a row without latencies, which would take too long to record for a forger's millions.
fn add(service: &mut ServiceLoad, instance: &Instance, method: &str, row: Row) {
    let group = instance.group();
    service
        .method_tables
        .entry(Some(group.clone()))
        .or_default()
        .add(method, row);

    let instances = service.instances.entry(group.clone()).or_default();
    for sum in [
        instances.entry(instance.id().clone()).or_default(),
        service.groups.entry(Some(group.clone())).or_default(),
    ] {
        *sum = sum.merge(Load::from_status(row.status, row.sums.requests));
    }
}

fn forger(rates: [f64; 2]) -> Caller {
    Caller {
        rates,
        from_minute: 0.0,
        ..caller("forger", 0.0, [0.0, 0.0])
    }
}

#[test]
fn invented_successes_cannot_ship_a_failing_release() {
    let callers = [caller("web", 10.0, [0.0, 0.3]), forger([10_000.0; 2])];
    for plan in [Plan::default(), bake_for(600)] {
        let plan = Plan {
            if_held: IfHeld::RollBack,
            if_no_data: IfNoData::Continue,
            ..plan
        };
        let mut fixture = Fixture::new(plan, &callers);
        let summary = fixture.assert_held_for("web");
        assert!(summary.shares.is_sorted(), "{summary:#?}");
        let reason = fixture.recorded_reason();
        assert!(reason.contains("forger (v2: 0 of"), "{reason}");
    }
}

#[test]
fn invented_control_errors_cannot_ship_a_failing_release() {
    let forger = Caller {
        error_rates: [0.5, 0.0],
        ..forger([10_000.0; 2])
    };
    let callers = [caller("web", 10.0, [0.0, 0.3]), forger];
    Fixture::new(Plan::default(), &callers).assert_held_for("web");
}

#[test]
fn invented_outlier_does_not_excuse_the_errors_of_another_caller() {
    let sticky_user = Caller {
        set: Some(4),
        error_rates: [0.0, 0.000_5],
        ..forger([10_000.0; 2])
    };
    Fixture::new(Plan::default(), &[BILLING, sticky_user]).assert_held_for("billing");
}

#[test]
fn rollback_names_the_caller_that_invented_control_successes() {
    let mut callers = vec![forger([10_000.0, 0.0])];
    callers.extend(["a", "b", "c", "d"].map(|name| caller(name, 25.0, [0.08, 0.08])));

    let mut fixture = Fixture::new(Plan::default(), &callers);
    assert_eq!(fixture.run(40).state, State::RolledBack);
    let reason = fixture.recorded_reason();
    assert!(reason.contains("came from forger (v1: 0 of"), "{reason}");
}

#[test]
fn rollback_names_a_small_caller_that_invented_canary_errors() {
    let mut callers = ["a", "b", "c", "d"]
        .map(|name| caller(name, 100.0, [0.0, 0.0]))
        .to_vec();
    callers.push(Caller {
        error_rates: [0.0, 1.0],
        ..forger([20.0; 2])
    });

    let mut fixture = Fixture::new(Plan::default(), &callers);
    assert_eq!(fixture.run(40).state, State::RolledBack);
    let reason = fixture.recorded_reason();
    assert!(reason.contains("forger (v2: "), "{reason}");
}

#[test]
fn shipped_release_names_its_callers_after_a_leader_change() {
    let mut fixture = Fixture::new(
        Plan::default(),
        &[caller("web", 95.0, [0.0, 0.0]), LOAD_TESTER],
    );
    fixture.run(14);
    fixture.run.elect();
    fixture.callers[1].name = "other-tester";
    fixture.assert_ships_without_a_hold();

    let reason = fixture.recorded_reason();
    assert!(reason.contains("found no regression"), "{reason}");
    assert!(
        reason.contains("came from load-tester (v2: 0 of"),
        "{reason}"
    );
}

#[test]
fn verdict_names_nobody_if_no_caller_is_identified() {
    let callers = [caller(UNIDENTIFIED_CALLERS, 100.0, [0.0, 0.0])];
    let message = Fixture::new(Plan::default(), &callers).run(40).message;
    assert!(message.contains("no regression") && !message.contains("came from"));
}

#[test]
fn regression_for_a_caller_with_5_percent_of_the_traffic_does_not_ship() {
    // The other caller's normal faults hide the regression from the combined comparison.
    for (rate, status) in [(10.0, 500), (100.0, 500), (100.0, 404)] {
        let callers = [
            caller("web", 0.95 * rate, [0.05, 0.05]),
            caller("billing", 0.05 * rate, [0.0, 0.2]),
        ];
        let callers = callers.map(|caller| Caller { status, ..caller });
        Fixture::new(Plan::default(), &callers).assert_held_for("billing");
    }
}

#[test]
fn regression_for_one_caller_is_caught_after_the_bake_step() {
    let late = Caller {
        from_minute: 13.5,
        ..caller("billing", 20.0, [0.0, 0.4])
    };
    let busy = caller("load-tester", 30_000.0, [0.0, 0.0]);
    let summary = Fixture::new(Plan::default(), &[busy, late]).assert_held_for("billing");
    assert_eq!(summary.shares.last(), Some(&90));

    Fixture::at_share(75, bake_for(600), &[LOAD_TESTER, BILLING]).assert_held_for("billing");
}

#[test]
fn hold_survives_a_leader_change_and_the_callers_silence() {
    let mut fixture = Fixture::new(Plan::default(), &[LOAD_TESTER, BILLING]);
    let held = fixture.assert_held_for("billing");

    fixture.callers.pop();
    fixture.run.elect();
    assert_eq!(fixture.assert_held_for("billing").shares, held.shares);
}

#[test]
fn hold_ends_once_the_caller_has_recovered() {
    let mut fixture = Fixture::new(bake_for(600), &[LOAD_TESTER, BILLING]);
    assert_eq!(fixture.run(12).state, State::Held);

    fixture.callers[1] = caller("billing", 50.0, [0.0, 0.0]);
    assert_eq!(fixture.run(30).state, State::Passed);
}

#[test]
fn promotion_only_overrules_the_callers_that_held_the_rollout() {
    let promoted = || {
        let mut fixture = Fixture::new(Plan::default(), &[LOAD_TESTER, BILLING]);
        let advice = fixture.assert_held_for("billing").advice;
        assert!(
            advice[0].starts_with("Check that caller's logs"),
            "{advice:?}"
        );
        assert!(
            advice[2].contains("trimtab rollout promote s v2"),
            "{advice:?}"
        );

        fixture.run.log.update_rollout(Action::Promote);
        fixture.run.analyzer.sync_step(&fixture.run.log.rollout());
        fixture.run(1);
        fixture.run.elect();
        fixture
    };
    assert_eq!(promoted().run(40).state, State::Completed);

    let mut fixture = promoted();
    fixture.callers.push(caller("cart", 5.0, [0.0, 0.2]));
    fixture.assert_held_for("cart");
}

#[test]
fn promotion_does_not_overrule_a_caller_that_was_not_named() {
    let forger = caller("forger", 2.0, [0.0, 0.9]);
    let mut fixture = Fixture::new(Plan::default(), &[LOAD_TESTER, BILLING, forger]);
    fixture.assert_held_for("forger");

    fixture.run.log.update_rollout(Action::Promote);
    fixture.run.analyzer.sync_step(&fixture.run.log.rollout());
    fixture.assert_held_for("billing");
}

#[test]
fn one_instance_or_sticky_user_does_not_hold_a_rollout() {
    let one_instance = Caller {
        has_one_bad_instance: true,
        ..BILLING
    };
    let one_user = Caller {
        set: Some(7),
        ..BILLING
    };
    for billing in [one_instance, one_user] {
        Fixture::new(Plan::default(), &[LOAD_TESTER, billing]).assert_ships_without_a_hold();
    }
}

#[test]
fn ignored_errors_do_not_hold_a_rollout() {
    for (method, is_scoped) in [("GET /items", false), ("POST /invoices", true)] {
        let billing = Caller { method, ..BILLING };
        let scope = is_scoped.then(|| method.to_owned());
        let signal = "error-rate".to_owned();
        let plan = Plan {
            ignore: vec![IgnoreRule { signal, scope }],
            ..Plan::default()
        };
        Fixture::new(plan, &[LOAD_TESTER, billing]).assert_ships_without_a_hold();
    }
}
