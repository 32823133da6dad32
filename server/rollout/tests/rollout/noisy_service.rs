//! Simulates a rollout for a service with random errors and latencies.

use std::sync::LazyLock;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use trimtab_load::load::Load;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::{Row, Sums, Table};
use trimtab_proto::latency::{BUCKETS, Latencies, bucket};
use trimtab_proto::requests::Status;
use trimtab_registry::name::GroupName;
use trimtab_registry::rollout::Plan;

use crate::cases::normal;
use crate::registry::Log;
use crate::run::{Moment, Run, Summary};

const INTERVALS_PER_HOUR: f64 = 720.0;
const INSTANCES: usize = 10;

/// Maximum latency samples per release, status and interval. One sample may represent several
/// requests.
const DRAWS_MAX: u64 = 250;

static METHODS: LazyLock<Vec<String>> =
    LazyLock::new(|| (0..20).map(|number| format!("GET /m{number}")).collect());

/// How the canary differs from its control, and what callers report.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    /// Maps the canary's share and the current minute to additional error rates, as
    /// `[canary, control]`.
    pub(crate) error_rate: fn(f64, f64) -> [f64; 2],
    pub(crate) slowdown: f64,
    pub(crate) reports_latencies: bool,
    pub(crate) reports_instances: bool,
    /// Keeps simulating a completed rollout until this minute.
    pub(crate) monitored_until: f64,
}

pub(crate) const IDENTICAL: Case = Case {
    error_rate: |_, _| [0.0; 2],
    slowdown: 1.0,
    reports_latencies: true,
    reports_instances: true,
    monitored_until: 45.0,
};

/// A service with a background error rate of about 0.1%.
///
/// On average, a dependency fails twice an hour, and each instance hangs every two hours and pauses
/// for a second twice an hour. There are 20 methods with median latencies of 10 to 200 ms, and
/// slower methods get less traffic. Latencies are log-normal with a sigma of 1.
struct Service {
    random: SmallRng,
    case: Case,
    /// Drift in the background error rate, as the natural log of its multiplier.
    drift: f64,
    outage: Episode,
    hangs: [[Episode; INSTANCES]; 2],
}

/// The current error rate from an intermittent fault.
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
    /// Generates one interval of load. Both arrays are ordered as `[canary, control]`.
    fn interval(&mut self, log: &Log, requests: [f64; 2], error_rate: [f64; 2]) -> ServiceLoad {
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
                let requests = (requests[side] / INSTANCES as f64 + random.random::<f64>()) as u64;
                let errors = binomial(
                    random,
                    requests,
                    1.0 - succeeds * (1.0 - hang) * (1.0 - error_rate[side]),
                );
                (load.requests, load.errors) = (load.requests + requests, load.errors + errors);
                if requests > 0 && self.case.reports_instances {
                    named.insert(
                        instance.id().clone(),
                        Load {
                            requests,
                            errors,
                            ..Load::default()
                        },
                    );
                }
            }
            // Each report is a point-in-time sample of in-flight requests.
            load.time_in_flight =
                Duration::from_secs(binomial(&mut self.random, load.requests, 0.12 * slowdown));
            if self.case.reports_latencies {
                service
                    .method_tables
                    .insert(Some(group.clone()), self.table(&mut load, slowdown));
            }
            service.groups.insert(Some(group), load);
        }
        service
    }

    /// Generates the per-method table for `load`, and records the same latencies in `load`.
    fn table(&mut self, load: &mut Load, slowdown: f64) -> Table {
        let (random, mut table) = (&mut self.random, Table::default());
        let has_pause = random.random_bool(2.0 * INSTANCES as f64 / INTERVALS_PER_HOUR);
        let mut counts = [0; BUCKETS];
        for (status, all) in [(Status::OK, load.successes()), (Status::ERROR, load.errors)] {
            let (draws, mut methods) = (all.min(DRAWS_MAX), [Sums::default(); 20]);
            for draw in 0..draws {
                let method = (20.0 * (1.0 - random.random::<f64>().sqrt())) as usize % 20;
                let is_paused = has_pause && random.random_bool(0.2 / INSTANCES as f64);
                let seconds = 0.01 * (method + 1) as f64 * slowdown * normal(random).exp();
                let (latency, requests) = (
                    Duration::from_secs_f64(seconds + f64::from(is_paused)),
                    (all + draw) / draws,
                );
                let micros = latency.as_micros() as u64 * requests;
                methods[method] = methods[method].merge(Sums {
                    requests,
                    micros,
                    body_micros: 0,
                    bytes: micros / 10,
                });
                if status == Status::OK {
                    counts[bucket(latency)] += requests as u32;
                    load.latency_total += latency * requests as u32;
                }
            }
            for (name, sums) in METHODS
                .iter()
                .zip(methods)
                .filter(|(_, sums)| sums.requests > 0)
            {
                table.add(
                    name,
                    Row {
                        status,
                        set: None,
                        sums,
                    },
                );
            }
        }
        load.latencies = Latencies::from_counts(&counts).unwrap();
        table
    }
}

/// Samples a binomial distribution by drawing geometrically distributed gaps between failures.
fn binomial(random: &mut SmallRng, requests: u64, probability: f64) -> u64 {
    let mut left = requests as f64;
    for failed in 0..requests {
        left -= (random.random::<f64>().ln() / (1.0 - probability).ln()).floor() + 1.0;
        if left < 0.0 {
            return failed;
        }
    }
    requests
}

/// Runs a rollout with the default plan.
///
/// Returns its summary and the number of requests that the release failed or slowed down before
/// `monitored_until`.
pub(crate) fn run(case: Case, requests_per_second: f64, seed: u64) -> (Summary, f64) {
    let mut service = Service {
        random: SmallRng::seed_from_u64(seed),
        case,
        drift: 0.0,
        outage: Episode::default(),
        hangs: Default::default(),
    };
    let mut harmed = 0.0;
    let mut interval = |log: &Log, Moment { share, minute, .. }| {
        let requests = [share, 1.0 - share].map(|share| 5.0 * requests_per_second * share);
        let error_rate = (case.error_rate)(share, minute);
        if minute < case.monitored_until {
            harmed += requests[0] * error_rate[0].max((case.slowdown > 1.0).into())
                + requests[1] * error_rate[1];
        }
        service.interval(log, requests, error_rate)
    };
    let summary = Run::start(
        Log::new(&["s"], INSTANCES),
        Plan::default(),
        240,
        &mut interval,
    )
    .finish(case.monitored_until, |run, at| interval(&run.log, at));
    (summary, harmed)
}
