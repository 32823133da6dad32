//! The verdicts of bad and healthy releases with the default plan: 3 instances each, 20 calls/s.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use trimtab_load::load::Load;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::{Row, Sums};
use trimtab_proto::calls::Status;
use trimtab_registry::instance::Instance;
use trimtab_registry::rollout::State;

use crate::cases::{Answer, CASES, Call, Case, Fault, Verdict};
use crate::noisy_service::{End, judge};

const SEEDS: u64 = 20;

#[test]
fn each_release_gets_its_verdict() {
    let mut wrong = Vec::new();
    for case in CASES {
        let is_wrong = |end: &End| match case.verdict {
            Verdict::Shipped => end.state != State::Done,
            Verdict::Stopped(text) => end.state == State::Done || !end.message.contains(text),
            Verdict::RolledBack(text) => {
                end.state != State::RolledBack || !end.message.contains(text)
            }
        };
        let ends: Vec<End> = (0..SEEDS)
            .into_par_iter()
            .map(|seed| run(case, seed))
            .filter(is_wrong)
            .collect();
        // This method has about 12 calls to each release in the bake.
        let allowed = if case.name == "rare-method-fails" {
            SEEDS / 10
        } else {
            0
        };
        if ends.len() as u64 > allowed {
            wrong.push(format!(
                "{}, {} times: {}: {}",
                case.name,
                ends.len(),
                ends[0].state,
                ends[0].message
            ));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn run(case: &Case, seed: u64) -> End {
    // Ten old streams stay open on the control.
    let (mut random, mut open) = (SmallRng::seed_from_u64(seed), [0, 10]);
    judge(3, 0.0, |log, share, _| {
        let instances = ["v2", "v1"].map(|group| {
            let all = log
                .registry
                .services()
                .flat_map(|service| service.instances());
            Vec::from_iter(all.filter(|instance| instance.group().as_str() == group))
        });
        let mut service = ServiceLoad::default();
        for _ in 0..100 {
            let call = case.call(&mut random);
            let side = usize::from(
                call.bucket
                    .map_or(random.random(), |bucket| f64::from(bucket) / 1e4)
                    >= share,
            );
            if call.answers[side].fault == Some(Fault::Stalls) {
                open[side] += 1;
            } else {
                count(
                    &mut service,
                    instances[side][random.random_range(0..3)],
                    &call,
                    call.answers[side],
                );
            }
        }
        for (instances, open) in instances.iter().zip(open) {
            let load = service
                .groups
                .entry(Some(instances[0].group().clone()))
                .or_default();
            load.time_in_flight = Duration::from_secs(5 * open);
        }
        service
    })
}

fn count(service: &mut ServiceLoad, instance: &Instance, call: &Call, answer: Answer) {
    let status = match answer.fault {
        None => Status::http(answer.status),
        Some(Fault::Hangs) => Status::TIMEOUT,
        Some(Fault::GrpcWeb) => Status::grpc(13),
        Some(_) => Status::BROKEN,
    };
    let sums = Sums {
        calls: 1,
        micros: answer.latency.as_micros() as u64,
        bytes: answer.bytes as u64,
    };
    let row = Row {
        status,
        set: call.bucket.map(|bucket| (bucket % 10) as u8),
        sums,
    };
    let group = instance.group().clone();
    service
        .tables
        .entry(Some(group.clone()))
        .or_default()
        .add(&format!("GET /m{}", call.method), row);
    let mut load = Load {
        sticky_calls: row.set.is_some().into(),
        ..Load::of_status(status, 1)
    };
    if row.is_success() {
        load.latencies.count(answer.latency);
        load.latency_total = answer.latency;
    }
    let of_instance = service
        .instances
        .entry(group.clone())
        .or_default()
        .entry(instance.id().clone());
    for sum in [
        of_instance.or_default(),
        service.groups.entry(Some(group)).or_default(),
    ] {
        *sum = sum.merge(load);
    }
}
