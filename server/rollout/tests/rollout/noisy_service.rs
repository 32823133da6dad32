//! One rollout of a simulated service with random failures and latencies.

use std::f64::consts::TAU;
use std::time::Duration;

use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use trimtab_load::history::History;
use trimtab_load::load::Load;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::latency::{BUCKETS, Latencies, bucket};
use trimtab_registry::command::{Command, MoveRollout};
use trimtab_registry::name::GroupName;
use trimtab_registry::rollout::{Move, Plan, State};
use trimtab_rollout::Judge;

use crate::registry::Log;

const INTERVALS_PER_HOUR: f64 = 720.0;
const INSTANCES: usize = 10;

/// The most latencies that are drawn for a release in one interval. Each stands for several calls.
const DRAWS_MAX: u64 = 50;

/// How the canary differs from its control, and what callers report.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    /// The further part of the calls that fail. It gets the canary's share and the minute, and
    /// returns the parts of the canary and the control.
    pub(crate) fails: fn(f64, f64) -> [f64; 2],
    pub(crate) slowdown: f64,
    pub(crate) reports_latencies: bool,
    pub(crate) names_instances: bool,
    /// The minute until which a rollout that has shipped is still simulated.
    pub(crate) watched_until: f64,
}

pub(crate) const IDENTICAL: Case = Case {
    fails: |_, _| [0.0; 2],
    slowdown: 1.0,
    reports_latencies: true,
    names_instances: true,
    watched_until: 45.0,
};

/// The first hold or rollback of a rollout, or else that it has shipped.
pub(crate) struct End {
    pub(crate) state: State,
    pub(crate) minute: f64,
    /// The calls that failed because of the release.
    pub(crate) failed: f64,
}

/// About 0.1 % of its calls fail. Twice an hour a dependency fails, and each instance hangs every
/// two hours. Latencies are log-normal around 20 ms, with a sigma of 0.5.
struct Service {
    random: SmallRng,
    case: Case,
    /// The logarithm of the factor by which the usual failure rate has drifted.
    drift: f64,
    outage: Episode,
    hangs: [[Episode; INSTANCES]; 2],
}

/// The part of the calls that fails for a reason that comes and goes.
#[derive(Clone, Copy, Default)]
struct Episode(f64);

impl Episode {
    /// Advances by one interval. An episode lasts for two intervals on average.
    fn advance(&mut self, random: &mut SmallRng, per_hour: f64, severity: (f64, f64)) -> f64 {
        if self.0 > 0.0 && random.random_bool(0.5) {
            self.0 = 0.0;
        } else if random.random_bool(per_hour / INTERVALS_PER_HOUR) {
            self.0 = random.random_range(severity.0..severity.1);
        }
        self.0
    }
}

impl Service {
    /// `calls` and `fails` are those of the canary and the control.
    fn interval(&mut self, log: &Log, calls: [f64; 2], fails: [f64; 2]) -> ServiceLoad {
        self.drift = 0.96 * self.drift + self.random.random_range(-0.15..0.15);
        let outage = self.outage.advance(&mut self.random, 2.0, (0.02, 0.5));
        let succeeds = (1.0 - 0.001 * self.drift.exp()) * (1.0 - outage);
        let mut service = ServiceLoad::default();
        for (side, group, slowdown) in [(0, "v2", self.case.slowdown), (1, "v1", 1.0)] {
            let (group, mut load) = (GroupName::parse(group).unwrap(), Load::default());
            let instances = log
                .registry
                .services()
                .flat_map(|service| service.instances());
            let named = service.instances.entry(group.clone()).or_default();
            for (instance, hang) in instances
                .filter(|instance| *instance.group() == group)
                .zip(&mut self.hangs[side])
            {
                let random = &mut self.random;
                let hang = hang.advance(random, 0.5, (0.2, 1.0));
                // Weighted round robin gives each instance almost exactly its share.
                let calls = (calls[side] / INSTANCES as f64 + random.random::<f64>()) as u64;
                let errors = binomial(
                    random,
                    calls,
                    1.0 - succeeds * (1.0 - hang) * (1.0 - fails[side]),
                );
                (load.calls, load.errors) = (load.calls + calls, load.errors + errors);
                if calls > 0 && self.case.names_instances {
                    named.insert(
                        instance.id().clone(),
                        Load {
                            calls,
                            errors,
                            ..Load::default()
                        },
                    );
                }
            }
            service
                .groups
                .insert(Some(group), self.with_latencies(load, 0.02 * slowdown));
        }
        service
    }

    fn with_latencies(&mut self, mut load: Load, median: f64) -> Load {
        // Each report has the calls that are in flight at that moment.
        load.time_in_flight = Duration::from_secs(binomial(&mut self.random, load.calls, median));
        let (draws, mut counts) = (load.calls.min(DRAWS_MAX), [0; BUCKETS]);
        for draw in (0..draws).filter(|_| self.case.reports_latencies) {
            // The transform of Box and Muller.
            let [a, b]: [f64; 2] = self.random.random();
            let normal = (-2.0 * (1.0 - a).ln()).sqrt() * (TAU * b).cos();
            let latency = Duration::from_secs_f64(median * (0.5 * normal).exp());
            let calls = ((load.calls + draw) / draws) as u32;
            counts[bucket(latency)] += calls;
            load.latency_total += latency * calls;
        }
        Load {
            latencies: Latencies::from_counts(&counts).unwrap(),
            ..load
        }
    }
}

/// Draws the gaps between failures from the geometric distribution.
fn binomial(random: &mut SmallRng, calls: u64, probability: f64) -> u64 {
    let mut left = calls as f64;
    for failed in 0..calls {
        left -= (random.random::<f64>().ln() / (1.0 - probability).ln()).floor() + 1.0;
        if left < 0.0 {
            return failed;
        }
    }
    calls
}

/// Runs a rollout with the default plan.
pub(crate) fn run(case: Case, calls_per_second: f64, seed: u64) -> End {
    let mut service = Service {
        random: SmallRng::seed_from_u64(seed),
        case,
        drift: 0.0,
        outage: Episode::default(),
        hangs: Default::default(),
    };
    let mut log = Log::new(&["s"], INSTANCES);
    log.start(Plan::default());
    let mut rollout = log.rollout();
    let mut judge = Judge::new(&rollout, &History::default());
    let mut failed = 0.0;
    for now_ms in (5_000..3 * 3_600_000).step_by(5_000) {
        let minute = now_ms as f64 / 60e3;
        let share = f64::from(log.registry.canary_weight(&rollout.canaries[0])) / 10_000.0;
        let (calls, fails) = (
            [share, 1.0 - share].map(|share| 5.0 * calls_per_second * share),
            (case.fails)(share, minute),
        );
        failed += calls[0] * fails[0] + calls[1] * fails[1];
        judge.add(
            &log.registry,
            &rollout,
            &[service.interval(&log, calls, fails)],
            now_ms,
        );
        let (to, finding) = judge.decide(&log.registry, &rollout);
        if to != Move::Stay {
            log.apply(&Command::MoveRollout(MoveRollout {
                term: log.term,
                id: rollout.id,
                from: rollout.revision,
                to,
                finding,
                checkpoint: judge.checkpoint().encode_to_vec().into(),
                at_ms: now_ms,
            }));
            rollout = log.rollout();
            judge.follow(&rollout);
        }
        let state = rollout.state;
        if state != State::Progressing && (state != State::Done || minute >= case.watched_until) {
            return End {
                state,
                minute: rollout.changed_at_ms as f64 / 60e3,
                failed,
            };
        }
    }
    panic!("no answer in three hours, with seed {seed}");
}
