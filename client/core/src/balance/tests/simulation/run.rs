//! The event loop, which sends Poisson traffic through a balancer to a fleet.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::balancers::{Algorithm, Attempt, Balancer};
use super::fleets::{Behavior, Fleet, Server};
use crate::outcome::Outcome;

const REQUESTS_PER_SEED: usize = 5_000;

/// The callers' timeout, as a multiple of the mean work. Servers don't notice it expiring.
const TIMEOUT_FACTOR: f64 = 30.0;

/// How long it takes to reject a request, in seconds.
const REJECTION: f64 = 0.001;

const ABUSIVE_KEY: u32 = 0;

#[derive(Debug, Clone, Copy)]
pub(super) struct Summary {
    /// Percentage of requests that weren't served, excluding the abusive user's.
    pub(super) lost_percent: f64,
    /// 99th percentile latency of the requests that were served.
    pub(super) p99: Duration,
    /// Percentage of requests that went to the first instance, in the second half of each run.
    pub(super) late_share_percent: f64,
}

/// A request's random properties, which don't depend on the balancer.
struct Request {
    caller: usize,
    key: Option<u32>,
    work: f64,
    is_invalid: bool,
    /// A number from 0 to 1. Requests with the lowest numbers are rejected or not found.
    luck: f64,
}

/// An attempt that's waiting for its response headers, or for the end of its body.
struct Pending {
    caller: usize,
    attempt: Attempt,
    outcome: Outcome,
    has_responded: bool,
}

/// Runs the simulation once for each seed, and pools the results.
pub(super) fn run(fleet: &Fleet, algorithm: Algorithm, seeds: Range<u64>) -> Summary {
    let runs: Vec<_> = seeds.map(|seed| run_seed(fleet, algorithm, seed)).collect();
    let results = runs.concat();
    let mut latencies: Vec<Duration> = results.iter().filter_map(|result| result.1).collect();

    let late = runs.iter().flat_map(|run| &run[run.len() / 2..]);
    let late_to_first = late.clone().filter(|(instance, _)| *instance == 0).count();

    let lost = results.len() - latencies.len();
    let rank = latencies.len() * 99 / 100;
    Summary {
        lost_percent: 100.0 * lost as f64 / results.len() as f64,
        p99: *latencies.select_nth_unstable(rank).1,
        late_share_percent: 100.0 * late_to_first as f64 / late.count() as f64,
    }
}

/// Returns each legitimate request's instance, and its latency unless it was lost.
fn run_seed(fleet: &Fleet, algorithm: Algorithm, seed: u64) -> Vec<(usize, Option<Duration>)> {
    let mut traffic = SmallRng::seed_from_u64(seed);
    let mut rng = SmallRng::from_rng(&mut traffic);
    let started = Instant::now();

    let mut callers: Vec<Balancer> = (0..fleet.callers)
        .map(|_| Balancer::new(algorithm, fleet.servers.len(), started, &mut rng))
        .collect();
    let mut busy_until: Vec<Vec<f64>> = fleet
        .servers
        .iter()
        .map(|server| vec![0.0; server.workers])
        .collect();
    let mut pending = BTreeMap::<(Instant, usize), Box<Pending>>::new();
    let mut results = Vec::new();

    let mut elapsed = 0.0;
    for number in 0..REQUESTS_PER_SEED {
        elapsed += exponential(&mut traffic) / fleet.requests_per_second;
        let now = started + Duration::from_secs_f64(elapsed);
        deliver(&mut pending, &mut callers, fleet, now);

        let request = Request::random(fleet, &mut traffic);
        let attempt = callers[request.caller].start(request.key, now, &mut rng);
        let server = fleet.servers[attempt.instance];
        let workers = &mut busy_until[attempt.instance];
        let (outcome, latency) = match serve(server, workers, &request, elapsed) {
            (_, latency) if latency > fleet.work * TIMEOUT_FACTOR => {
                (Outcome::Failure, fleet.work * TIMEOUT_FACTOR)
            }
            response => response,
        };

        let is_served = outcome == Outcome::Success;
        let outcome = if is_served && request.luck < fleet.not_found {
            Outcome::ClientError
        } else {
            outcome
        };

        let latency = Duration::from_secs_f64(latency);
        if request.key != Some(ABUSIVE_KEY) {
            results.push((attempt.instance, is_served.then_some(latency)));
        }
        let response = Pending {
            caller: request.caller,
            attempt,
            outcome,
            has_responded: false,
        };
        pending.insert((now + latency, number), Box::new(response));
    }
    results
}

/// Tells the callers about everything that has happened by `now`.
fn deliver(
    pending: &mut BTreeMap<(Instant, usize), Box<Pending>>,
    callers: &mut [Balancer],
    fleet: &Fleet,
    now: Instant,
) {
    while let Some(entry) = pending.first_entry()
        && entry.key().0 <= now
    {
        let ((at, number), mut response) = entry.remove_entry();
        let caller = &mut callers[response.caller];

        if !response.has_responded {
            response.has_responded = true;
            caller.respond(&mut response.attempt, response.outcome, at);
            if response.outcome == Outcome::Success && fleet.stream > 0.0 {
                let ends_at = at + Duration::from_secs_f64(fleet.stream);
                pending.insert((ends_at, number), response);
                continue;
            }
        }
        caller.end(response.attempt, response.outcome, at);
    }
}

/// Returns a request's outcome and latency, and assigns it to the first free worker if accepted.
fn serve(server: Server, busy_until: &mut [f64], request: &Request, now: f64) -> (Outcome, f64) {
    let worker = busy_until.iter_mut().min_by(|a, b| a.total_cmp(b)).unwrap();
    let wait = (*worker - now).max(0.0);

    let slowdown = match server.behavior {
        _ if request.key == Some(ABUSIVE_KEY) => return (Outcome::Overloaded, REJECTION),
        _ if request.is_invalid => return (Outcome::ClientError, REJECTION),
        Behavior::LacksSlowRoute(limit) if request.work > limit => {
            return (Outcome::ClientError, REJECTION);
        }
        Behavior::Flaps if now % 10.0 >= 5.0 => return (Outcome::Failure, REJECTION),
        Behavior::Rejects(rate, outcome) if request.luck < rate => return (outcome, REJECTION),
        Behavior::Sheds(limit) if wait > limit => return (Outcome::Overloaded, REJECTION),
        Behavior::Slow(factor) => factor,
        Behavior::Cold => 1.0 + 9.0 * (1.0 - now / 20.0).max(0.0),
        _ => 1.0,
    };

    let latency = wait + request.work * slowdown;
    *worker = now + latency;
    (Outcome::Success, latency)
}

/// Samples an exponential distribution with a mean of 1.
fn exponential(rng: &mut SmallRng) -> f64 {
    -(1.0 - rng.random::<f64>()).ln()
}

impl Request {
    fn random(fleet: &Fleet, rng: &mut SmallRng) -> Self {
        let key = if rng.random_bool(fleet.abusive) {
            Some(ABUSIVE_KEY)
        } else {
            rng.random_bool(fleet.keyed)
                .then(|| rng.random_range(1..u32::MAX))
        };
        Self {
            caller: rng.random_range(0..fleet.callers),
            key,
            work: fleet.work * (1.0 + fleet.variability * (exponential(rng) - 1.0)),
            is_invalid: rng.random_bool(fleet.invalid),
            luck: rng.random(),
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1}%, {} ms", self.lost_percent, self.p99.as_millis())
    }
}
