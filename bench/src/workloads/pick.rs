//! Measures client CPU per pick and per request, comparing the balancer with plain tonic and
//! reqwest clients. The server runs in the same process.

mod endpoints;
mod http_requests;
mod requests;
mod rules;

use std::hint::black_box;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use self::endpoints::Endpoints;
use self::http_requests::HttpRequests;
use self::requests::Requests;
use super::Trial;
use crate::error::{Error, Result};

pub(crate) const FEW: &str = "10 endpoints";
pub(crate) const MANY: &str = "1000 endpoints";
pub(crate) const TIME: &str = "least-loaded pick (ns)";
pub(crate) const REQUEST_FRACTION: &str = "least-loaded pick (% of a request)";
pub(crate) const RULES_REQUEST_FRACTION: &str = "pick with 16 rules (% of a request)";
/// Client CPU per request over a plain tonic channel.
pub(crate) const CHANNEL: &str = "tonic channel (us)";
/// Client CPU per HTTP request with plain reqwest.
const REQWEST: &str = "reqwest (us)";
/// Client CPU per request through the balancer.
pub(crate) const BALANCER: &str = "balancer (us)";
/// Client CPU per request through the balancer during canary analysis.
const IN_ROLLOUT: &str = "balancer during a rollout (us)";
/// Number of timed picks per case in each round.
const PICKS_PER_ROUND: usize = 4_000;
/// Concurrency levels, representing a sequential caller and a busy process.
const IN_FLIGHT: [u64; 2] = [1, 64];

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let rounds = trial.profile.request_rounds;
    // `measure` calls `block_on`, which isn't allowed in an async task.
    let measurements = tokio::task::spawn_blocking(move || measure(rounds))
        .await
        .map_err(Error::other("measure picks"))??;
    for measurement in measurements {
        trial.record(&measurement.case, measurement.metric, measurement.value);
    }
    Ok(())
}

/// A value to record in the results.
struct Measurement {
    case: String,
    metric: &'static str,
    value: f64,
}

/// Runs one round of picks and returns the mean CPU time per pick, in nanoseconds.
type Timer = Box<dyn FnMut() -> f64>;

fn measure(rounds: usize) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    let mut record = |case: &str, metric: &'static str, value: f64| {
        measurements.push(Measurement {
            case: case.to_owned(),
            metric,
            value,
        });
    };

    let requests = Requests::start()?;
    let mut request_nanos = f64::INFINITY;
    for in_flight in IN_FLIGHT {
        let nanos = requests.compare(in_flight, rounds)?;
        let case = format!("gRPC, {in_flight} in flight");
        record(&case, CHANNEL, nanos.channel / 1e3);
        record(&case, BALANCER, nanos.balancer / 1e3);
        record(&case, IN_ROLLOUT, nanos.in_rollout / 1e3);
        if in_flight == 1 {
            request_nanos = nanos.balancer;
        }
    }

    let http_requests = HttpRequests::start()?;
    for in_flight in IN_FLIGHT {
        let nanos = http_requests.compare(in_flight, rounds)?;
        let case = format!("HTTP, {in_flight} in flight");
        record(&case, REQWEST, nanos.reqwest / 1e3);
        record(&case, BALANCER, nanos.balancer / 1e3);
    }

    let mut picks = [
        pick_timer(10)?,
        pick_timer(1_000)?,
        pick_timer_with_rules(1_000)?,
    ]
    .map(|timer| (timer, Vec::new()));
    // Interleave the cases, since a VM's speed can change within seconds.
    for _ in 0..rounds {
        for (timer, times) in &mut picks {
            times.push(timer());
        }
    }
    let [among_few, among_many, with_rules] = picks.map(|(_, times)| median(times));

    let percent_of_request = |nanos: f64| nanos * 100.0 / request_nanos;
    record(FEW, TIME, among_few);
    record(MANY, TIME, among_many);
    record(MANY, REQUEST_FRACTION, percent_of_request(among_many));
    record(MANY, RULES_REQUEST_FRACTION, percent_of_request(with_rules));
    Ok(measurements)
}

fn pick_timer(count: usize) -> Result<Timer> {
    let endpoints = Endpoints::new(count, Vec::new()).map_err(Error::other("build a view"))?;
    Ok(timer(move || {
        black_box(endpoints.pick(None));
    }))
}

fn pick_timer_with_rules(count: usize) -> Result<Timer> {
    let endpoints =
        Endpoints::new(count, rules::worst_case()).map_err(Error::other("build a view"))?;
    let request = rules::unmatched_request().map_err(Error::other("build a request"))?;
    Ok(timer(move || {
        black_box(endpoints.pick(Some(black_box(&request))));
    }))
}

fn timer(mut pick: impl FnMut() + 'static) -> Timer {
    Box::new(move || {
        // Warm the CPU caches, which the other cases have just overwritten.
        (0..PICKS_PER_ROUND).for_each(|_| pick());
        let started_at = thread_cpu();
        (0..PICKS_PER_ROUND).for_each(|_| pick());
        (thread_cpu() - started_at).as_nanos() as f64 / PICKS_PER_ROUND as f64
    })
}

fn median(mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}

/// Returns the current thread's CPU time, which excludes other work on the machine.
pub(super) fn thread_cpu() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or(0))
}
