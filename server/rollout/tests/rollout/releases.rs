//! Simulates each scenario in `cases` with several seeds, and checks its verdict.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use trimtab_load::load::Load;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::summary::median;
use trimtab_load::table::{Row, Sums};
use trimtab_proto::requests::Status;
use trimtab_registry::instance::Instance;
use trimtab_registry::rollout::{Plan, State};

use crate::cases::{Case, MEDIAN_MS, Request, Verdict, bad, healthy, normal, shared};
use crate::registry::Log;
use crate::run::{Moment, Run, Summary};

const SEEDS: u64 = 5;

#[test]
fn each_bad_release_gets_its_verdict() {
    check(bad::CASES, SEEDS);
}

#[test]
fn each_healthy_release_gets_its_verdict() {
    check(healthy::CASES, SEEDS);
}

#[test]
fn each_shared_or_control_fault_gets_its_verdict() {
    check(shared::CASES, SEEDS);
}

#[test]
#[ignore = "takes minutes; `.ci/nightly rollouts` runs it"]
fn each_release_gets_its_verdict_with_20_seeds() {
    for cases in [bad::CASES, healthy::CASES, shared::CASES] {
        check(cases, 20);
    }
}

/// Checks each case's verdict, and prints its median duration (visible with `--nocapture`).
fn check(cases: &[Case], seeds: u64) {
    let mut problems = Vec::new();
    for case in cases {
        let summaries: Vec<Summary> = (0..seeds)
            .into_par_iter()
            .map(|seed| run(case, seed))
            .collect();
        let minutes = median(summaries.iter().map(|summary| summary.minute)).unwrap();
        println!("{minutes:5.1} min  {}", case.name);
        let wrong = Vec::from_iter(
            summaries
                .iter()
                .filter(|summary| !is_correct(case, summary)),
        );
        // Allow occasional misses for the rarest method, which only gets about 12 requests per
        // release during the bake.
        let allowed = if case.name.contains("0.2% of traffic") {
            seeds.div_ceil(10) as usize
        } else {
            0
        };
        if wrong.len() > allowed {
            problems.push(format!(
                "{}, {} times: {:?}",
                case.name,
                wrong.len(),
                wrong[0]
            ));
        }
        if matches!(case.verdict, Verdict::RolledBack(most) if minutes > most) {
            problems.push(format!("{} took {minutes:.1} min", case.name));
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

fn is_correct(case: &Case, summary: &Summary) -> bool {
    let has_state = match case.verdict {
        Verdict::Shipped => summary.state == State::Completed && !summary.is_held_before_shipping(),
        Verdict::Held(share) => {
            summary.state == State::Held && summary.shares.last() == Some(&share)
        }
        Verdict::RolledBack(_) => summary.state == State::RolledBack,
    };
    has_state && case.expected.matches(summary) && (case.extra_check)(summary)
}

fn run(case: &Case, seed: u64) -> Summary {
    let mut service = Service {
        case,
        random: SmallRng::seed_from_u64(seed),
        earlier_requests: BTreeMap::new(),
        // Ten old streams stay open on the control.
        open: BTreeMap::from([(false, 10)]),
    };
    let mut plan = Plan::default();
    (case.plan)(&mut plan);
    let log = Log::new(&["s"], case.instances);
    Run::start(log, plan, case.seconds_before, |log, at| {
        service.interval(log, at)
    })
    .finish(case.monitored_until, |run, at| {
        service.interval(&run.log, at)
    })
}

/// Generates a case's traffic. The `bool` in each map key is `true` for the canary.
struct Service<'a> {
    case: &'a Case,
    random: SmallRng,
    earlier_requests: BTreeMap<(bool, usize), u64>,
    /// Number of responses that never complete.
    open: BTreeMap<bool, u64>,
}

impl Service<'_> {
    fn interval(&mut self, log: &Log, at: Moment) -> ServiceLoad {
        let (case, mut load) = (self.case, ServiceLoad::default());
        let (rate, instances) = (
            (case.requests_per_second)(at),
            [log.group("v1"), log.group("v2")],
        );
        self.earlier_requests
            .retain(|(is_canary, _), _| *is_canary || at.share < 1.0);
        for _ in 0..(5.0 * rate) as u32 {
            let [draw, other]: [f64; 2] = self.random.random();
            let bucket = (case.bucket)(draw, other);
            let is_canary = bucket.map_or(other, |bucket| f64::from(bucket) / 1e4) < at.share;
            let instance = self.random.random_range(0..case.instances);
            let earlier_requests = self
                .earlier_requests
                .entry((is_canary, instance))
                .or_default();
            let mut request = Request {
                at,
                draw,
                is_canary,
                instance,
                earlier_requests: *earlier_requests,
                load: rate * if is_canary { at.share } else { 1.0 - at.share }
                    / case.instances as f64,
                method: 0,
                bucket,
                status: Some(Status::OK),
                ms: MEDIAN_MS * (0.5 * normal(&mut self.random)).exp(),
                body_ms: 0.1,
                bytes: 300,
            };
            *earlier_requests += 1;
            (case.change)(&mut request);
            let is_canary = request.is_canary;
            let Some(status) = request.status else {
                *self.open.entry(is_canary).or_default() += 1;
                continue;
            };
            let sums = Sums {
                requests: 1,
                micros: (1e3 * request.ms) as u64,
                body_micros: (1e3 * request.body_ms) as u64,
                bytes: request.bytes,
            };
            let set = request.bucket.map(|bucket| (bucket % 10) as u8);
            let instance = instances[usize::from(is_canary)][request.instance];
            count(
                &mut load,
                instance,
                &format!("GET /m{}", request.method),
                Row { status, set, sums },
            );
        }
        for (is_canary, open) in &self.open {
            let group = instances[usize::from(*is_canary)][0].group().clone();
            load.groups.entry(Some(group)).or_default().time_in_flight =
                Duration::from_secs(5 * open);
        }
        load
    }
}

/// Records `row` the way the client crate and Envoy would report it, giving each of its requests
/// the same latency.
pub(crate) fn count(service: &mut ServiceLoad, instance: &Instance, method: &str, row: Row) {
    let (group, latency) = (instance.group(), Duration::from_micros(row.sums.micros));
    service
        .method_tables
        .entry(Some(group.clone()))
        .or_default()
        .add(method, row);
    let group_load = service.groups.entry(Some(group.clone())).or_default();
    group_load.sticky_requests += row.set.map_or(0, |_| row.sums.requests);
    if row.is_success() && row.sums.requests > 0 {
        let each = latency / row.sums.requests as u32;
        (0..row.sums.requests).for_each(|_| group_load.latencies.record(each));
    }
    let instances = service.instances.entry(group.clone()).or_default();
    let request = Load::from_status(row.status, row.sums.requests);
    for sum in [
        instances.entry(instance.id().clone()).or_default(),
        group_load,
    ] {
        sum.requests += request.requests;
        sum.errors += request.errors;
        sum.client_errors += request.client_errors;
        sum.redirects += request.redirects;
        sum.latency_total += latency * u32::from(row.is_success());
    }
}
