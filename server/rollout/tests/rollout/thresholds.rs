//! Releases that once got the wrong verdict with real processes, replayed request by request.

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::{Row, Sums};
use trimtab_proto::requests::Status;
use trimtab_registry::rollout::{Plan, State};
use trimtab_rollout::finding::{Errors, Finding, Mean, Quantity};

use crate::cases::normal;
use crate::findings::finding;
use crate::registry::{Log, bake_for, canary, switch_to};
use crate::releases::count;
use crate::run::{Moment, Run};
use crate::world::{HEALTHY, World, failing};

const SEEDS: u64 = 10;
const HISTORY_SECONDS: u64 = 600;

/// A request that succeeds in about 100 ms, unless the scenario changes it.
struct Request {
    /// When it was sent, relative to the start of the analysis.
    second: f64,
    /// Its position among the requests to its release.
    number: u64,
    is_canary: bool,
    instance: usize,
    /// Uniformly distributed in `0.0..1.0`.
    draw: f64,
    status: u16,
    ms: f64,
}

/// Traffic to two instances of each release. Requests are reported when they complete.
struct Traffic {
    per_second: u32,
    scenario: fn(&mut Request),
    random: SmallRng,
    sent: [u64; 2],
    in_flight: Vec<Request>,
}

impl Traffic {
    fn new(per_second: u32, seed: u64, scenario: fn(&mut Request)) -> Self {
        Self {
            per_second,
            scenario,
            random: SmallRng::seed_from_u64(seed),
            sent: [seed; 2],
            in_flight: Vec::new(),
        }
    }

    fn interval(&mut self, log: &Log, at: Moment) -> ServiceLoad {
        let start = (60.0 * at.minute).round();
        for index in 0..5 * self.per_second {
            let is_canary = self.random.random_bool(at.share);
            let sent = &mut self.sent[usize::from(is_canary)];
            *sent += 1;

            let mut request = Request {
                second: start + f64::from(index) / f64::from(self.per_second),
                number: *sent,
                is_canary,
                instance: self.random.random_range(0..2),
                draw: self.random.random(),
                status: 200,
                ms: 100.0 * (0.5 * normal(&mut self.random)).exp(),
            };
            (self.scenario)(&mut request);
            self.in_flight.push(request);
        }

        let mut load = ServiceLoad::default();
        let instances = [log.group("v1"), log.group("v2")];
        let is_complete = |request: &mut Request| request.second + request.ms / 1e3 < start + 5.0;
        for request in self.in_flight.extract_if(.., is_complete) {
            let row = Row {
                status: Status::http(request.status),
                set: None,
                sums: Sums {
                    requests: 1,
                    micros: (1e3 * request.ms) as u64,
                    body_micros: 0,
                    bytes: 300,
                },
            };
            let instance = instances[usize::from(request.is_canary)][request.instance];
            count(&mut load, instance, "GET /items", row);
        }
        load
    }

    fn start(&mut self, log: Log, plan: Plan) -> Run {
        Run::start(log, plan, HISTORY_SECONDS, |log, at| self.interval(log, at))
    }

    /// Runs a default rollout until it ships, is held or is rolled back.
    fn roll_out(mut self) -> Run {
        let run = self.start(Log::new(&["s"], 2), Plan::default());
        self.finish(run, |_| {})
    }

    /// Switches all traffic to v2 and bakes it, calling `inspect` after every interval.
    fn bake_after_switch(mut self, minutes: u32, inspect: impl FnMut(&mut Run)) -> Run {
        let mut log = Log::new(&["s"], 2);
        // `Run` replays the history from time 0, up to the moment of the switch.
        log.now_ms = 1_000 * HISTORY_SECONDS;
        log.shift("s", switch_to("v2"));
        log.now_ms = 0;

        let run = self.start(log, bake_for(60 * minutes));
        self.finish(run, inspect)
    }

    fn finish(mut self, mut run: Run, mut inspect: impl FnMut(&mut Run)) -> Run {
        while run.log.rollout().state() == State::Progressing {
            assert!(run.moment().minute < 600.0, "{:?}", run.summary());
            run.add(self.interval(&run.log, run.moment()));
            inspect(&mut run);
        }
        run
    }
}

impl Request {
    fn fail_if(&mut self, condition: bool) {
        if condition {
            self.status = 500;
        }
    }
}

#[track_caller]
fn assert_stopped(run: &Run) {
    let summary = run.summary();
    assert!(
        !matches!(summary.state, State::Completed | State::Passed),
        "{summary:?}"
    );
}

fn assert_control_is_not_blamed(run: &mut Run) {
    let verdict = run
        .analyzer
        .checkpoint()
        .services
        .remove(0)
        .analysis
        .unwrap();
    assert_eq!(verdict.control_problem, "");
}

#[test]
fn canary_that_stalls_for_3_seconds_every_minute_does_not_ship() {
    for seed in 0..SEEDS {
        let traffic = Traffic::new(8, seed, |request| {
            if request.is_canary {
                request.ms += 1e3 * (3.0 - request.second % 60.0).max(0.0);
            }
        });
        let run = traffic.roll_out();
        assert_stopped(&run);
        let is_expected = finding!(Finding::Mean(Mean::ExceedsThreshold(Quantity::Latency, _)));
        assert!(is_expected(run.analyzer.reason()), "{:?}", run.summary());
    }
}

#[test]
fn redirects_do_not_hide_a_canary_that_returns_404s() {
    for seed in 0..SEEDS {
        let traffic = Traffic::new(20, seed, |request| {
            request.status = match request.number % 50 {
                0 | 10 | 20 | 30 | 40 => 302,
                5 | 22 | 38 if request.is_canary => 404,
                _ => 200,
            };
        });
        let run = traffic.roll_out();
        assert_stopped(&run);
        let is_expected = finding!(Finding::Errors(
            Errors::Elevated { .. } | Errors::Overall { .. }
        ));
        assert!(is_expected(run.analyzer.reason()), "{:?}", run.summary());
    }
}

#[test]
fn canary_just_beyond_its_threshold_rarely_passes_on_a_random_dip() {
    let ships = |seed: &u64| {
        // The threshold is 15%.
        let traffic = Traffic::new(20, *seed, |request| {
            request.status = match request.draw {
                ..0.1 => 302,
                ..0.157 if request.is_canary => 404,
                _ => 200,
            };
        });
        traffic.roll_out().summary().state == State::Completed
    };

    // In about 2% of runs, the sample happens to be clearly within the threshold.
    let shipped = (0..30).filter(ships).count();
    assert!(shipped <= 3, "{shipped} of 30 shipped");
}

#[test]
fn canary_that_is_worse_but_well_within_its_threshold_ships() {
    for seed in 0..SEEDS {
        let traffic = Traffic::new(100, seed, |request| {
            let redirects = if request.is_canary { 0.125 } else { 0.1 };
            if request.draw < redirects {
                request.status = 302;
            }
        });
        assert_eq!(traffic.roll_out().summary().state, State::Completed);
    }
}

#[test]
fn low_traffic_bake_does_not_pass_if_every_25th_request_fails() {
    for minutes in [2, 10, 30] {
        let traffic = Traffic::new(1, 0, |request| {
            request.fail_if(request.is_canary && request.number.is_multiple_of(25));
        });
        assert_stopped(&traffic.bake_after_switch(minutes, |_| {}));
    }
}

#[test]
fn errors_from_early_in_a_bake_still_count_after_a_leader_change() {
    let traffic = Traffic::new(1, 0, |request| {
        request.fail_if((60.0..70.0).contains(&request.second));
    });
    let run = traffic.bake_after_switch(10, |run| {
        if run.moment().minute == 4.0 {
            run.elect();
        }
    });

    // The outage is too short for a step back. It takes over 16 minutes for 10 errors to fall
    // to the threshold of 1%.
    let summary = run.summary();
    assert!(
        summary.state != State::Passed || summary.minute >= 16.0,
        "{summary:?}"
    );
}

#[test]
fn bake_passes_with_errors_below_the_threshold() {
    let traffic = Traffic::new(1, 0, |request| {
        request.fail_if(request.is_canary && request.number % 200 == 10);
    });
    let summary = traffic.bake_after_switch(30, |_| {}).summary();
    assert_eq!((summary.state, summary.minute), (State::Passed, 30.0));
}

#[test]
fn outlier_counts_once_the_other_instance_is_ejected() {
    for seed in 0..SEEDS {
        // Instance 0 starts failing first, which makes it an outlier. Callers eject instance 1 as
        // soon as it fails too.
        let traffic = Traffic::new(40, seed, |request| {
            if request.second >= 20.0 {
                request.instance = 0;
            }
            let is_broken = request.is_canary && request.instance == 0;
            request.fail_if(is_broken && request.number.is_multiple_of(2));
        });
        assert_stopped(&traffic.bake_after_switch(2, |_| {}));
    }
}

#[test]
fn slow_requests_left_over_from_a_switch_do_not_count_against_the_old_release() {
    for seed in 0..SEEDS {
        let traffic = Traffic::new(20, seed, |request| {
            let is_slow = request.number.is_multiple_of(16);
            request.ms = if is_slow { 3_000.0 } else { 10.0 };
        });
        let run = traffic.bake_after_switch(3, assert_control_is_not_blamed);
        assert_eq!(run.summary().state, State::Passed);
    }
}

#[test]
fn timeouts_left_over_from_a_switch_do_not_count_against_the_old_release() {
    let traffic = Traffic::new(20, 0, |request| {
        if request.number.is_multiple_of(25) {
            request.status = 504;
            request.ms = 30_000.0;
        }
    });
    let run = traffic.bake_after_switch(3, assert_control_is_not_blamed);
    assert_eq!(run.summary().state, State::Passed);
}

#[test]
fn one_error_just_before_the_switch_does_not_become_the_baseline() {
    let traffic = Traffic::new(1, 0, |request| {
        request.fail_if(request.second == -20.0);
        request.fail_if(request.is_canary && request.number.is_multiple_of(40));
    });
    assert_stopped(&traffic.bake_after_switch(10, |_| {}));
}

#[test]
fn bake_above_50_percent_does_not_pass_beyond_a_threshold() {
    let mut world = World::with_history(3, HEALTHY);
    world.canary = failing(0.008);
    world.log.shift("s", canary("v2", 75));
    world.log.start(bake_for(600));

    assert_eq!(world.run_to_verdict(), "held at 7500");
}
