//! Replays traffic recorded from published servers and libraries running behind Envoy.
//!
//! Each file in `tests/releases/` covers one rollout on a busy machine, with two instances per
//! release. The columns are time in seconds, instance, method, status, whether the response
//! completed, latency in milliseconds, size in bytes and response features. The file name describes
//! the canary: `bad-*` has a regression, `fix-*` fixes one, and `good-*` is a routine upgrade.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use flate2::read::GzDecoder;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use trimtab_client_core::response_features::Features;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::summary::median;
use trimtab_load::table::{Row, Sums};
use trimtab_proto::requests::Status;
use trimtab_registry::rollout::{Plan, State};
use trimtab_rollout::finding::{Errors, Finding, Response};
use trimtab_rollout::reason::Reason;

use crate::findings::Expected::{self, ErrorStatus, Has, StatusIn};
use crate::findings::{ANY_LATENCY, all, finding};
use crate::registry::Log;
use crate::responses::Caller;
use crate::run::{Moment, Run, Summary};

const DATA_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases");

/// The expected rollback reason for each bad release.
const CAUSES: [(&str, Expected); 6] = [
    ("bad-aiohttp-route", StatusIn("GET /invoices/*", 404)),
    ("bad-express-redirect", Has(mentions_sso_method)),
    (
        "bad-axios-garbage",
        Has(
            finding!(Finding::Response(Response::MissingFeature { method, feature, .. })
                if method == "GET /rates" && feature.starts_with("field ")),
        ),
    ),
    ("bad-fastapi-cpu", ANY_LATENCY),
    (
        "bad-flask-cors",
        Has(finding!(
            Finding::Response(Response::MissingFeature { method, feature, missing: Some(missing), .. })
                if method == "GET /public/widget"
                    && feature == "header access-control-allow-origin"
                    && missing.control <= 0.005
                    && missing.canary >= 0.995
        )),
    ),
    ("bad-uvicorn-upload", ErrorStatus("503")),
];

/// One recorded minute.
#[derive(Default)]
struct Minute {
    /// The method of every request, whichever release served it.
    requests: Vec<String>,
    /// The responses from `[v1, v2]` by method, each as `(row, response features)`.
    responses: [BTreeMap<String, Vec<(Row, String)>>; 2],
}

#[test]
fn each_recorded_release_gets_its_verdict() {
    check(2);
}

#[test]
#[ignore = "takes minutes; `.ci/nightly rollouts` runs it"]
fn each_recorded_release_gets_its_verdict_with_20_seeds() {
    check(20);
}

fn mentions_sso_method(reason: &Reason) -> bool {
    let is_sso = |method: &str| method.starts_with("GET /auth/sso");
    all(&reason.clauses)
        .into_iter()
        .any(|finding| match finding {
            Finding::Errors(Errors::InMethod { method, .. }) => is_sso(method),
            Finding::Errors(Errors::MostFrequent(most)) => {
                most.iter().any(|error| is_sso(&error.method))
            }
            _ => false,
        })
}

fn check(seeds: u64) {
    let (mut problems, mut files) = (Vec::new(), 0);
    for entry in fs::read_dir(DATA_DIR).unwrap() {
        let entry = entry.unwrap();
        let (name, minutes) = (
            entry.file_name().into_string().unwrap(),
            read(&entry.path()),
        );
        let cause = CAUSES.iter().find(|(file, _)| name.starts_with(file));
        assert_eq!(cause.is_some(), name.starts_with("bad-"), "{name}");
        let summaries: Vec<Summary> = (0..seeds)
            .into_par_iter()
            .map(|seed| run(&minutes, seed))
            .collect();
        println!(
            "{:5.1} min  {name}",
            median(summaries.iter().map(|summary| summary.minute)).unwrap()
        );
        let wrong = Vec::from_iter(summaries.iter().filter(|summary| match cause {
            Some((_, cause)) => summary.state != State::RolledBack || !cause.matches(summary),
            None => summary.state != State::Completed || summary.was_held(),
        }));
        // This release's 0.36% error rate is within the margin that a bake allows, so it ships in
        // about one rollout in five.
        let allowed = if name.starts_with("bad-uvicorn") {
            seeds.div_ceil(5)
        } else {
            0
        };
        if wrong.len() as u64 > allowed {
            problems.push(format!("{name}, {} times: {:?}", wrong.len(), wrong[0]));
        }
        files += 1;
    }
    assert!(problems.is_empty() && files == 18, "{files}: {problems:#?}");
}

/// Runs a rollout on resampled traffic. Both releases draw from the same recorded minute, because
/// the machine's load varied over time.
///
/// As in production, a request is chosen before it's routed. Sampling each release's own requests
/// would repeat any chance difference in their mix, such as a few more 404s from scanners, until it
/// became statistically significant.
fn run(minutes: &[Minute], seed: u64) -> Summary {
    let (mut random, mut caller) = (SmallRng::seed_from_u64(seed), Caller::new());
    let mut sampling = SmallRng::seed_from_u64(!seed);
    let mut interval = |log: &Log, at: Moment| {
        let index = (at.minute + seed as f64).rem_euclid(minutes.len() as f64) as usize;
        let (minute, mut load) = (&minutes[index], ServiceLoad::default());
        let instances = [log.group("v1"), log.group("v2")];
        for _ in 0..minute.requests.len() / 12 {
            let method = &minute.requests[random.random_range(0..minute.requests.len())];
            let side = usize::from(random.random_bool(at.share));

            // The release may not have served a rare method in this minute.
            let mut candidates = minutes[index..].iter().chain(&minutes[..index]);
            let responses = candidates
                .find_map(|minute| minute.responses[side].get(method))
                .unwrap_or_else(|| panic!("only one release served {method}"));
            let (row, names) = &responses[random.random_range(0..responses.len())];

            let called = (instances[side][random.random_range(0..2)], &**method, *row);
            caller.report((&mut load, at), called, sampling.random(), || {
                features(names, row)
            });
        }
        load
    };
    Run::start(Log::new(&["s"], 2), Plan::default(), 600, &mut interval)
        .finish(0.0, |run, at| interval(&run.log, at))
}

/// Parses recorded response features. A body without `UTF-8` was either compressed or binary.
fn features(recorded: &str, row: &Row) -> Features {
    let names = recorded
        .split(',')
        .filter(|name| !["", "header x-powered-by"].contains(name));
    let names = Vec::from_iter(names.map(|name| name.replace("UTF-8", "utf-8")));
    let was_read = recorded.contains("UTF-8");
    Features {
        names,
        knows_fields: was_read && recorded.contains("type json") && row.sums.bytes <= 8 << 10,
        was_read,
        ..Features::default()
    }
}

/// Reads a recording, keeping the minutes in which both releases received at least 100 requests.
fn read(path: &Path) -> Vec<Minute> {
    let text = io::read_to_string(GzDecoder::new(File::open(path).unwrap())).unwrap();
    let mut minutes = BTreeMap::<u64, Minute>::new();
    for line in text.lines().skip(1) {
        let [
            second,
            instance,
            method,
            status,
            completion,
            ms,
            bytes,
            features,
        ] = Vec::from_iter(line.split('\t')).try_into().unwrap();
        let number = |text: &str| text.parse::<u64>().unwrap();
        let row = Row {
            status: match completion {
                "whole" => Status::http(number(status) as u16),
                _ => Status::BROKEN,
            },
            set: None,
            sums: Sums {
                requests: 1,
                // Recorded latencies are in whole milliseconds, so use the midpoint.
                micros: 1_000 * number(ms) + 500,
                body_micros: 0,
                bytes: number(bytes),
            },
        };
        let side = usize::from(instance.starts_with("v2"));
        let minute = minutes.entry(number(second) / 60).or_default();
        minute.requests.push(method.to_owned());
        let responses = minute.responses[side].entry(method.to_owned()).or_default();
        responses.push((row, features.to_owned()));
    }

    let is_busy = |minute: &Minute| {
        let mut releases = minute.responses.iter();
        releases.all(|by_method| by_method.values().flatten().count() >= 100)
    };
    minutes.into_values().filter(is_busy).collect()
}
