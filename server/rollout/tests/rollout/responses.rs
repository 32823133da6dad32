//! Tests for detecting bad responses that have status 200, using the client crate's sampler.

use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use trimtab_client_core::response_features::{Features, Release, Sampler};
use trimtab_load::rate::Fault;
use trimtab_load::samples::SampleKey;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::summary::median;
use trimtab_load::table::{Row, Sums};
use trimtab_proto::requests::{Outcome, Status};
use trimtab_registry::instance::Instance;
use trimtab_registry::rollout::{IgnoreRule, Plan, State};
use trimtab_rollout::check_options;
use trimtab_rollout::finding::{Control, Errors, Finding, Response};
use trimtab_rollout::reason::Clause;

use crate::findings::Expected::{self, Any, Drain, Has, PassedWith, Text};
use crate::findings::{NO_ROLLBACK_TO_FAILING_CONTROL, all, clause, finding};
use crate::registry::Log;
use crate::releases::count;
use crate::run::{Moment, Run, Summary};

const RESPONSES_PASSED: Expected =
    PassedWith("responses", "checked the headers, cookies and media type");

const BASELINE: [&str; 5] = [
    "type json",
    "header etag",
    "utf-8",
    "field id",
    "field price",
];

/// A request to a service with three methods and three instances per release.
struct Request {
    at: Moment,
    is_canary: bool,
    instance: usize,
    /// Random numbers from 0 to 1.
    draws: [f64; 4],
    method: &'static str,
    row: Row,
    features: Vec<&'static str>,
    is_compressed: bool,
}

/// A caller that samples responses.
pub(crate) struct Caller {
    sampler: Sampler,
    start: Instant,
}

impl Caller {
    pub(crate) fn new() -> Self {
        let (sampler, start) = (Sampler::default(), Instant::now());
        Self { sampler, start }
    }

    /// Reports a request, along with its response features if it's sampled. `random` must be from 0
    /// to 1.
    pub(crate) fn report(
        &mut self,
        (load, at): (&mut ServiceLoad, Moment),
        (instance, method, row): (&Instance, &str, Row),
        random: f64,
        features: impl FnOnce() -> Features,
    ) {
        count(load, instance, method, row);
        let kind = (method, row.status.number() as u16);
        let release = if instance.group().as_str() == "v2" {
            Release::Canary
        } else {
            Release::Control
        };
        let now = self.start + Duration::from_secs_f64(60.0 * at.minute.max(0.0));
        if at.share > 0.0
            && matches!(row.status.outcome(), Outcome::Success | Outcome::Redirect)
            && self.sampler.should_sample(kind, release, now, random)
            && let Some(comparison) = self.sampler.compare(kind, release, &features())
        {
            let sample_key = SampleKey {
                method: method.to_owned(),
                status: row.status,
                set: row.set,
                instance: Some(instance.id().clone()),
                has_fields: comparison.has_fields,
                is_compressed: comparison.is_compressed,
                missing_features: comparison.missing,
            };
            let samples = load.samples.entry(Some(instance.group().clone()));
            samples.or_default().add(sample_key, 1);
        }
    }
}

impl Request {
    fn drop_features_if(&mut self, condition: bool, prefix: &str) {
        (self.features).retain(|name| !condition || !name.starts_with(prefix));
    }

    fn features(&self) -> Features {
        let is_seen = |name: &&&str| !self.is_compressed || name.starts_with(['t', 'h']);
        Features {
            names: self
                .features
                .iter()
                .filter(is_seen)
                .map(|name| (*name).to_owned())
                .collect(),
            knows_fields: !self.is_compressed && self.features.contains(&"type json"),
            // Every body is a list, and its items always have an ID.
            has_items: !self.is_compressed && self.features.contains(&"field id"),
            was_read: !self.is_compressed,
            is_compressed: self.is_compressed,
        }
    }
}

fn run(
    requests_per_second: u32,
    ignore: &[IgnoreRule],
    seed: u64,
    change: fn(&mut Request),
) -> Summary {
    run_with_elections(requests_per_second, ignore, seed, change, |_| false)
}

fn run_with_elections(
    requests_per_second: u32,
    ignore: &[IgnoreRule],
    seed: u64,
    change: fn(&mut Request),
    is_election: fn(Moment) -> bool,
) -> Summary {
    let (mut random, mut caller) = (SmallRng::seed_from_u64(seed), Caller::new());
    let mut interval = |log: &Log, at: Moment| {
        let (mut load, instances) = (ServiceLoad::default(), [log.group("v1"), log.group("v2")]);
        for _ in 0..5 * requests_per_second {
            let mut request = Request {
                at,
                is_canary: random.random_bool(at.share),
                instance: random.random_range(0..3),
                draws: random.random(),
                method: ["GET /a", "GET /a", "GET /b", "GET /c"][random.random_range(0..4)],
                row: Row {
                    sums: Sums {
                        requests: 1,
                        micros: random.random_range(15_000..25_000),
                        body_micros: 0,
                        bytes: 300,
                    },
                    ..Row::default()
                },
                features: BASELINE.to_vec(),
                is_compressed: false,
            };
            change(&mut request);
            let instance = instances[usize::from(request.is_canary)][request.instance];
            let called = (instance, request.method, request.row);
            caller.report((&mut load, at), called, random.random(), || {
                request.features()
            });
        }
        load
    };
    let plan = Plan {
        ignore: ignore.to_vec(),
        ..Plan::default()
    };
    Run::start(Log::new(&["s"], 3), plan, 240, &mut interval).finish(0.0, |run, at| {
        if is_election(at) {
            run.elect();
        }
        interval(&run.log, at)
    })
}

/// Asserts that the rollout ends in `state` for the expected reason, using three seeds.
#[track_caller]
fn check(
    ignore: &[IgnoreRule],
    state: State,
    expected: Expected,
    change: fn(&mut Request),
) -> Vec<Summary> {
    let summaries = Vec::from_iter((0..3).map(|seed| run(20, ignore, seed, change)));
    println!(
        "{:.1} min: {}",
        median(summaries.iter().map(|summary| summary.minute)).unwrap(),
        summaries[0].message
    );
    for summary in &summaries {
        assert!(
            summary.state == state && expected.matches(summary),
            "{summary:?}"
        );
        assert!(
            state != State::Completed || !summary.was_held(),
            "{summary:?}"
        );
    }
    summaries
}

/// Asserts a rollback due to a missing feature. `in_method` and `lost` are matched as prefixes.
#[track_caller]
fn check_missing_feature(in_method: &str, lost: &str, change: fn(&mut Request)) {
    let is_expected = finding!(Finding::Response(Response::MissingFeature { method, feature, .. })
        if method.starts_with(in_method) && feature.starts_with(lost));
    for summary in check(&[], State::RolledBack, Any, change) {
        assert!(is_expected(&summary.reason), "{summary:?}");
    }
}

#[test]
fn missing_header_is_detected_before_the_bake() {
    let expected = Has(finding!(
        Finding::Response(Response::MissingFeature { method, feature, missing: Some(missing), .. })
            if method == "GET /b"
                && feature == "header etag"
                && missing.control <= 0.005
                && missing.canary >= 0.995
    ));
    let summaries = check(&[], State::RolledBack, expected, |request| {
        request.drop_features_if(request.is_canary && request.method == "GET /b", "header");
    });
    assert!(
        summaries
            .iter()
            .all(|summary| !summary.shares.contains(&50)),
        "{summaries:?}"
    );
    let hint = Finding::SuggestIgnore {
        signal: "responses",
        detail: Some("header etag".to_owned()),
    };
    assert_eq!(all(&summaries[0].reason.clauses).pop(), Some(&hint));
}

#[test]
fn errors_with_status_200_cause_a_rollback() {
    check_missing_feature("GET /", "field ", |request| {
        request.drop_features_if(request.is_canary && request.draws[0] < 0.3, "field");
    });
}

#[test]
fn fast_errors_with_status_200_cause_a_rollback_despite_control_errors() {
    check_missing_feature("GET /", "field ", |request| {
        if request.is_canary && request.draws[0] < 0.3 {
            request.drop_features_if(true, "field");
            request.row.sums.micros = 500;
        } else if !request.is_canary && request.draws[0] < 0.02 {
            request.row.status = Status::http(500);
        }
    });
}

#[test]
fn missing_feature_does_not_roll_back_to_a_failing_control() {
    check(
        &[],
        State::Held,
        NO_ROLLBACK_TO_FAILING_CONTROL,
        |request| {
            // At lower shares, the canary gets too little traffic to show that the control is
            // worse.
            request.drop_features_if(request.is_canary && request.at.share > 0.2, "header");
            if !request.is_canary && request.draws[0] < 0.2 {
                request.row.status = Status::http(500);
            }
        },
    );
}

/// Simulates a migration that breaks the control during the bake, making it return GraphQL-style
/// errors with status 200. Returns whether this request is affected.
fn break_control(request: &mut Request) -> bool {
    let is_broken = !request.is_canary && request.at.minute > 7.0;
    if is_broken {
        request.drop_features_if(true, "field");
        request.features.push("field errors");
    }
    is_broken
}

#[test]
fn broken_control_responses_do_not_become_the_baseline() {
    check(&[], State::Completed, RESPONSES_PASSED, |request| {
        break_control(request);
    });
}

#[test]
fn canary_is_not_rolled_back_to_a_control_that_sends_errors_with_the_status_200() {
    let expected = Has(clause!(Clause::RollbackBlocked(why)
        if matches!(all(why)[..], [Finding::Control(Control::MissingFeature { feature, .. })]
            if feature.starts_with("field "))));
    check(&[], State::Held, expected, |request| {
        if break_control(request) {
            request.row.sums.micros = 500;
        }
    });
    check(&[], State::Held, expected, |request| {
        break_control(request);
        if request.is_canary && request.at.minute > 7.0 && request.draws[0] < 0.05 {
            request.row.status = Status::http(500);
        }
    });
}

#[test]
fn new_leader_remembers_that_the_control_is_missing_a_feature() {
    let change = |request: &mut Request| {
        break_control(request);
        if request.is_canary && request.at.minute > 9.0 && request.draws[0] < 0.05 {
            request.row.status = Status::http(500);
        }
    };
    for seed in 0..3 {
        let summary = run_with_elections(20, &[], seed, change, |at| {
            (20.0..22.0).contains(&at.minute)
        });
        assert_eq!(summary.state, State::Held, "{summary:?}");
    }
}

#[test]
fn canary_is_rolled_back_if_worse_than_a_control_with_a_missing_feature() {
    let error_rate = finding!(Finding::Errors(Errors::Overall {
        fault: Fault::Failure,
        ..
    }));
    check(&[], State::RolledBack, Has(error_rate), |request| {
        if request.method == "GET /c" {
            break_control(request);
        }
        if request.is_canary && request.at.minute > 9.0 && request.draws[0] < 0.6 {
            request.row.status = Status::http(500);
        }
    });
}

#[test]
fn json_that_is_sent_as_html_is_rolled_back() {
    check_missing_feature("GET /", "type json", |request| {
        request.drop_features_if(request.is_canary, "type");
        request.drop_features_if(request.is_canary, "field");
    });
}

#[test]
fn rare_method_that_loses_a_field_is_rolled_back() {
    check_missing_feature("GET /rare", "field price", |request| {
        if request.draws[0] < 0.003 {
            request.method = "GET /rare";
            request.drop_features_if(request.is_canary, "field price");
        }
    });
}

#[test]
fn renamed_field_is_detected_even_though_some_lists_are_empty() {
    check_missing_feature("GET /a", "field price", |request| {
        request.drop_features_if(request.draws[0] < 1.0 / 6.0, "field");
        request.drop_features_if(
            request.is_canary && request.method == "GET /a",
            "field price",
        );
    });
}

#[test]
fn release_that_returns_only_empty_lists_is_rolled_back() {
    check_missing_feature("GET /", "field ", |request| {
        request.drop_features_if(request.is_canary || request.draws[0] < 0.5, "field");
    });
}

#[test]
fn identical_release_ships_even_though_most_lists_are_empty() {
    check(&[], State::Completed, RESPONSES_PASSED, |request| {
        request.drop_features_if(request.draws[0] < 0.8, "field");
    });
}

#[test]
fn added_features_ship_and_the_summary_says_what_was_checked() {
    let summaries = check(
        &[],
        State::Completed,
        Text("Not checked: response values"),
        |request| {
            request.features.extend(
                ["field tax", "header link"]
                    .iter()
                    .filter(|_| request.is_canary),
            );
        },
    );
    assert!(RESPONSES_PASSED.matches(&summaries[0]));
}

#[test]
fn release_that_begins_to_compress_is_shipped() {
    check(
        &[],
        State::Completed,
        PassedWith("responses", "No body fields were checked"),
        |request| {
            request.is_compressed = request.is_canary;
            request.row.sums.bytes /= if request.is_canary { 30 } else { 1 };
        },
    );
}

#[test]
fn lost_field_is_detected_even_though_some_callers_ask_for_compression() {
    check_missing_feature("GET /", "field price", |request| {
        request.is_compressed = request.draws[0] < 0.3;
        request.drop_features_if(request.is_canary, "field price");
    });
}

#[test]
fn unread_bodies_are_excluded_from_field_rates() {
    let never_sent = finding!(Finding::Response(Response::MissingFeature { missing: Some(missing), .. })
        if missing.canary >= 0.995);
    check(&[], State::RolledBack, Has(never_sent), |request| {
        request.is_compressed = request.draws[0] < 0.8;
        request.drop_features_if(request.is_canary, "field price");
    });
}

#[test]
fn method_with_a_different_status_is_reported_as_unchecked() {
    check(
        &[],
        State::Completed,
        PassedWith("responses", "Responses to `GET /b` weren't checked"),
        |request| {
            if request.is_canary && request.method == "GET /b" {
                request.row.status = Status::http(304);
            }
        },
    );
}

#[test]
fn ignoring_a_field_or_method_does_not_hide_others() {
    let loses_price: fn(&mut Request) = |request| {
        request.drop_features_if(
            request.is_canary && request.method == "GET /a",
            "field price",
        )
    };
    check(
        &[IgnoreRule::scoped("responses", "field price")],
        State::Completed,
        RESPONSES_PASSED,
        loses_price,
    );
    check(
        &[IgnoreRule::scoped("responses", "GET /a")],
        State::Completed,
        RESPONSES_PASSED,
        loses_price,
    );
    let others = ["field id", "GET /b"].map(|scope| IgnoreRule::scoped("responses", scope));
    let lost = finding!(Finding::Response(Response::MissingFeature { feature, .. })
        if feature == "field price");
    check(&others, State::RolledBack, Has(lost), loses_price);
}

#[test]
fn ignored_feature_must_include_its_kind() {
    let is_accepted = |scope: &str| {
        let ignore = vec![IgnoreRule::scoped("responses", scope)];
        check_options(&Plan {
            ignore,
            ..Plan::default()
        })
        .is_ok()
    };
    assert_eq!(
        ["price", "field price", "compression"].map(is_accepted),
        [false, true, true]
    );
}

#[test]
fn sticky_user_polling_another_format_does_not_affect_the_verdict() {
    check(&[], State::Completed, RESPONSES_PASSED, |request| {
        request.row.set = Some((request.draws[1] * 10.0) as u8);
        if request.draws[0] < 0.3 {
            (request.is_canary, request.row.set) = (true, Some(0));
            request.drop_features_if(true, "type");
        }
    });
}

#[test]
fn one_instance_that_loses_a_header_holds_the_rollout_and_is_reported() {
    check(&[], State::Held, Drain("v2-0"), |request| {
        request.drop_features_if(request.is_canary && request.instance == 0, "header");
    });
}

/// Asserts that at most 1% of identical releases are stopped, even with optional features whose
/// frequency is near the 90% cutoff for being expected.
fn check_identical(requests_per_second: u32, seeds: u64) {
    let ignore = [IgnoreRule::new("latency")];
    let summaries = (0..seeds).into_par_iter().map(|seed| {
        run(requests_per_second, &ignore, seed, |request| {
            let optional = [
                ("field id", 0.03),
                ("field price", 0.09),
                ("header", 0.15),
                ("utf", 0.5),
            ];
            for ((prefix, fraction), draw) in optional.into_iter().zip(request.draws) {
                request.drop_features_if(draw < fraction, prefix);
            }
        })
    });
    let stopped: Vec<Summary> = summaries
        .filter(|summary| summary.state != State::Completed || summary.was_held())
        .collect();
    println!(
        "{} of {seeds} were stopped at {requests_per_second} req/s",
        stopped.len()
    );
    assert!(100 * stopped.len() as u64 <= seeds, "{stopped:#?}");
}

#[test]
fn at_most_1_of_100_identical_releases_with_optional_features_is_stopped() {
    check_identical(3, 100);
}

#[test]
#[ignore = "takes minutes; `.ci/nightly rollouts` runs it"]
fn at_most_10_of_1000_identical_releases_with_optional_features_are_stopped() {
    for requests_per_second in [3, 50] {
        check_identical(requests_per_second, 1_000);
    }
}

#[test]
fn short_bake_does_not_pass_while_most_samples_lack_a_field() {
    let log = Log::new(&["s"], 1);
    let serve = |log: &Log| {
        let mut load = ServiceLoad::default();
        for instance in [log.group("v1")[0], log.group("v2")[0]] {
            let sums = Sums {
                requests: 30,
                micros: 600_000,
                body_micros: 0,
                bytes: 9_000,
            };
            count(
                &mut load,
                instance,
                "GET /a",
                Row {
                    sums,
                    ..Row::default()
                },
            );
        }
        load
    };
    let plan = Plan {
        steps: vec![5_000],
        bake_seconds: 30,
        ..Plan::default()
    };
    let mut run = Run::start(log, plan, 0, |log, _| serve(log));

    // The control's early empty lists lack the field too, so the difference isn't significant.
    let mut load = serve(&run.log);
    for (group, is_missing, samples) in [
        ("v1", true, 1),
        ("v1", false, 5),
        ("v2", true, 4),
        ("v2", false, 1),
    ] {
        let sample_key = SampleKey {
            method: "GET /a".to_owned(),
            status: Status::OK,
            set: None,
            instance: None,
            has_fields: true,
            is_compressed: false,
            missing_features: Vec::from_iter(is_missing.then(|| "field price".to_owned())),
        };
        load.samples
            .entry(group.parse().ok())
            .or_default()
            .add(sample_key, samples);
    }
    run.add(load);

    let summary = run.finish(0.0, |run, _| serve(&run.log));
    assert_eq!(summary.state, State::Held, "{summary:?}");
    assert!(summary.message.contains("`price`"), "{summary:?}");
}
