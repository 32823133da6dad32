//! Verdicts when the metrics of some instances are missing, or differ from the reports of callers.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_load::history::History;
use trimtab_load::load::Load;
use trimtab_load::scrape::parser::Parser;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::v1::CheckAnswer::{self, NotJudged, Passed, Rejects, Waits};
use trimtab_registry::instance::Metadata;
use trimtab_registry::rollout::Plan;
use trimtab_rollout::Judge;

use crate::registry::Log;

/// What an instance counts in one interval.
#[derive(Clone, Copy)]
struct Work {
    calls: f64,
    /// Further calls, to a second route. They all fail.
    failed: f64,
    seconds: f64,
    cpu: f64,
    compiler: f64,
    /// A gauge.
    threads: f64,
}

const USUAL: Work = Work {
    calls: 100.0,
    failed: 0.0,
    seconds: 1.0,
    cpu: 0.1,
    compiler: 0.0,
    threads: 30.0,
};
const COSTLY: Work = Work { cpu: 0.4, ..USUAL };

/// A bake of 20 intervals, with two instances of each release.
struct Bake {
    log: Log,
    judge: Judge,
    now: Duration,
    totals: BTreeMap<String, [f64; 5]>,
    reported: ServiceLoad,
}

impl Bake {
    fn start() -> Bake {
        let mut log = Log::new(&[], 2);
        log.metadata =
            Metadata::new([("trimtab.metrics".into(), "/metrics".into())].into()).unwrap();
        ["v1", "v2"]
            .into_iter()
            .for_each(|group| log.grow("s", group));
        log.start(Plan {
            steps: vec![5_000],
            bake_seconds: 100,
            ..Plan::default()
        });
        let judge = Judge::new(&log.rollout(), &History::default());
        Bake {
            log,
            judge,
            now: Duration::ZERO,
            totals: BTreeMap::new(),
            reported: ServiceLoad::default(),
        }
    }

    /// `work` is that of both canaries, then of both controls. `None`: the scrape fails.
    fn run(&mut self, intervals: u32, work: [Option<Work>; 4]) -> &mut Bake {
        let (registry, rollout) = (&self.log.registry, self.log.rollout());
        for _ in 0..intervals {
            self.now += Duration::from_secs(5);
            for (target, work) in self
                .judge
                .scrape_targets(registry, &rollout)
                .iter()
                .zip(work)
            {
                let mut parser = Parser::default();
                if let Some(Work {
                    calls,
                    failed,
                    seconds,
                    cpu,
                    compiler,
                    threads,
                }) = work
                {
                    let totals = self
                        .totals
                        .entry(target.instance.id().to_string())
                        .or_insert([1e3; 5]);
                    totals
                        .iter_mut()
                        .zip([calls, failed, seconds, cpu, compiler * 1e3])
                        .for_each(|(total, more)| *total += more);
                    let [calls, failed, seconds, cpu, compiler] = totals;
                    let text = format!(
                        r#"
                        http_requests_total{{handler="/a",code="200"}} {calls}
                        http_requests_total{{handler="/b",code="500"}} {failed}
                        http_request_duration_seconds_sum{{handler="/a"}} {seconds}
                        process_cpu_seconds_total {cpu}
                        jvm_compilation_time_ms_total {compiler}
                        go_goroutines {threads}"#
                    );
                    parser.feed(text.as_bytes()).unwrap();
                }
                self.judge.add_scrape(target, self.now, parser.finish());
            }
            self.judge.add(
                registry,
                &rollout,
                std::slice::from_ref(&self.reported),
                self.now.as_millis() as u64,
            );
        }
        self
    }

    /// Adds gRPC clients: they report the calls and failures of v1 and v2, but no methods.
    fn with_callers(mut self, calls: u64, errors: [u64; 2]) -> Bake {
        for (group, errors) in ["v1", "v2"].into_iter().zip(errors) {
            let load = Load {
                calls,
                errors,
                ..Load::default()
            };
            self.reported.groups.insert(group.parse().ok(), load);
        }
        self
    }

    #[track_caller]
    fn assert(&mut self, name: &str, answer: CheckAnswer, text: &str) -> &mut Bake {
        let checks = self
            .judge
            .checkpoint()
            .services
            .remove(0)
            .analysis
            .unwrap()
            .checks;
        let check = checks.iter().find(|check| check.name == name).unwrap();
        assert!(
            check.answer() == answer && check.message.contains(text),
            "{check:?}"
        );
        self
    }
}

fn canary(work: Work) -> [Option<Work>; 4] {
    [work, work, USUAL, USUAL].map(Some)
}

#[test]
fn failures_that_only_a_few_callers_see_still_roll_back() {
    Bake::start()
        .with_callers(10, [0, 5])
        .run(20, canary(USUAL))
        .assert("failures", Rejects, "50.00%");
}

#[test]
fn failures_that_no_caller_reports_roll_back() {
    let fails = Work {
        calls: 80.0,
        failed: 20.0,
        ..USUAL
    };
    Bake::start()
        .run(20, canary(fails))
        .assert("failures", Rejects, "20.00%")
        .assert("failures", Rejects, "from the metrics of the instances");
}

#[test]
fn metrics_add_latencies_and_methods_to_the_reports_of_grpc_clients() {
    let slow = Work {
        seconds: 2.0,
        ..USUAL
    };
    for (work, answer) in [(USUAL, Passed), (slow, Waits)] {
        Bake::start()
            .with_callers(200, [0, 0])
            .run(25, canary(work))
            .assert("latency", answer, "from the metrics of the instances");
    }
    let one_route_fails = Work {
        calls: 99.0,
        failed: 1.0,
        ..USUAL
    };
    Bake::start()
        .with_callers(200, [0, 2])
        .run(25, canary(one_route_fails))
        .assert("failures", Rejects, "/b");
}

#[test]
fn calls_of_only_one_release_are_not_compared() {
    Bake::start()
        .run(25, [Some(USUAL), Some(USUAL), None, None])
        .assert("failures", Waits, "v2 had 0 calls")
        .assert("calls", Waits, "v1-1 cannot be read");
}

#[test]
fn instance_that_stops_answering_makes_the_step_wait() {
    let mut bake = Bake::start();
    bake.run(25, canary(USUAL))
        .assert("cost", Passed, "")
        .run(3, [None, Some(USUAL), Some(USUAL), Some(USUAL)]);
    bake.assert("calls", Waits, "v2-0 cannot be read")
        .assert("cost", Waits, "v2-0 cannot be read");
}

#[test]
fn wait_does_not_end_because_the_figure_cannot_be_compared() {
    let mut bake = Bake::start();
    bake.run(25, canary(COSTLY))
        .run(
            25,
            canary(Work {
                calls: 50.0,
                ..COSTLY
            }),
        )
        .assert("cost", Waits, "cannot be compared now");
    bake.run(25, canary(USUAL)).assert("cost", Passed, "");
}

#[test]
fn one_instance_whose_counters_fall_is_left_out() {
    Bake::start()
        .run(
            25,
            [COSTLY, COSTLY, USUAL, Work { cpu: -1.0, ..USUAL }].map(Some),
        )
        .assert("cost", Waits, "CPU time");
}

#[test]
fn pool_that_has_filled_passes_before_a_short_bake_is_held() {
    let full = canary(Work {
        threads: 80.0,
        ..USUAL
    });
    Bake::start()
        .run(15, canary(USUAL))
        .run(10, full)
        .assert("growth", Waits, "threads")
        .run(15, full)
        .assert("growth", Passed, "");
}

#[test]
fn compiling_jvm_may_be_slower_only_by_its_extra_cpu_time() {
    for (compiler, seconds, answer, text) in [
        (0.2, 1.4, NotJudged, "still compiles"),
        (0.2, 2.0, Waits, "the limit 15.0 ms"),
        (0.0, 1.4, Waits, "the limit 12.0 ms"),
    ] {
        Bake::start()
            .run(
                25,
                canary(Work {
                    compiler,
                    seconds,
                    ..COSTLY
                }),
            )
            .assert("latency", answer, text);
    }
}
