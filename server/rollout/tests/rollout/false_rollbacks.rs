//! Healthy releases in a noisy service are rarely rolled back.

use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use trimtab_registry::command::{Command, MoveRollout};
use trimtab_registry::rollout::{Move, Plan, State};
use trimtab_rollout::{Judge, Sample};

use crate::registry::{INSTANCES, Log};

const INTERVALS_PER_HOUR: f64 = 720.0;

/// A service with 100 calls a second whose releases are both healthy. About 0.1 % of its calls
/// fail. Twice an hour a dependency fails, and each instance hangs every two hours.
struct Service {
    random: SmallRng,
    /// Whether its callers say which instance failed a call.
    names_instances: bool,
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
    fn interval(&mut self, share: f64) -> [Sample; 2] {
        self.drift = 0.96 * self.drift + self.random.random_range(-0.15..0.15);
        let outage = self.outage.advance(&mut self.random, 2.0, (0.02, 0.5));
        let succeeds = (1.0 - 0.001 * self.drift.exp()) * (1.0 - outage);
        [(0, share), (1, 1.0 - share)].map(|(side, share)| {
            let mut sample = Sample {
                instances: INSTANCES as u32,
                ..Sample::default()
            };
            for (number, hang) in self.hangs[side].iter_mut().enumerate() {
                let random = &mut self.random;
                let hang = hang.advance(random, 0.5, (0.2, 1.0));
                // Weighted round robin gives each instance almost exactly its share.
                let calls = (500.0 * share / INSTANCES as f64 + random.random::<f64>()) as u64;
                let failed = binomial(random, calls, 1.0 - succeeds * (1.0 - hang));
                sample.calls += calls;
                sample.errors.count += failed;
                if failed > 0 && self.names_instances {
                    sample.errors.by_instance.insert(number.to_string(), failed);
                }
            }
            sample
        })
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

/// The state of one rollout after at most an hour.
fn run(mut log: Log, seed: u64, names_instances: bool) -> State {
    let mut service = Service {
        random: SmallRng::seed_from_u64(seed),
        names_instances,
        drift: 0.0,
        outage: Episode::default(),
        hangs: Default::default(),
    };
    let mut rollout = log.rollout();
    let mut judge = Judge::new(&rollout);
    for _ in 0..INTERVALS_PER_HOUR as u32 {
        judge.add(vec![
            service.interval(f64::from(rollout.share()) / 10_000.0),
        ]);
        let (to, finding) = judge.decide(&log.registry, &rollout);
        if to == Move::Stay {
            continue;
        }
        log.apply(&Command::MoveRollout(MoveRollout {
            term: log.term,
            id: rollout.id,
            from: rollout.revision,
            to,
            finding,
            checkpoint: judge.checkpoint().encode_to_vec().into(),
            at_ms: 0,
        }));
        rollout = log.rollout();
        if !rollout.is_live() {
            break;
        }
        judge.follow(&rollout);
    }
    rollout.state
}

#[test]
fn at_most_15_of_1000_healthy_rollouts_are_rolled_back() {
    let log = Log::start(&["s"], Plan::default());
    let ends: Vec<State> = (0..1_000_u64)
        .into_par_iter()
        .map(|seed| run(log.clone(), seed, true))
        .collect();
    let count = |state| ends.iter().filter(|end| **end == state).count();
    let (done, rolled_back) = (count(State::Done), count(State::RolledBack));
    assert!(rolled_back <= 15, "{rolled_back} were rolled back");
    assert!(done >= 985, "{done} are done");
}

/// Shows that the simulated service is noisy enough to test anything.
#[test]
fn healthy_rollouts_are_rolled_back_if_callers_do_not_name_instances() {
    let log = Log::start(&["s"], Plan::default());
    assert!((0..1_000).any(|seed| run(log.clone(), seed, false) == State::RolledBack));
}
