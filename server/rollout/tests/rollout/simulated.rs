//! Measures how often each kind of release ships when the service has random background errors.

use std::fs;

use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use trimtab_load::summary::median;
use trimtab_registry::rollout::State;

use crate::noisy_service::{Case, IDENTICAL, run};
use crate::run::Summary;

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/internals/statistics.md"
);
const TABLE_HEADER: &str = "| New release | 10 req/s | 100 req/s | 3,000 req/s | Requests harmed |\n\
                    |---|---|---|---|---|\n";
const RATES: [f64; 3] = [10.0, 100.0, 3_000.0];

const BAD_RELEASES: [(&str, Case); 7] = [
    ("100% error rate", failing(|_, _| [1.0, 0.0])),
    ("2% error rate", failing(|_, _| [0.02, 0.0])),
    ("0.4% error rate", failing(|_, _| [0.004, 0.0])),
    (
        "30% error rate after 20 minutes",
        failing(|_, minute| [0.3 * f64::from(minute > 20.0), 0.0]),
    ),
    (
        "Overloads a shared database at 50% of traffic: 5% errors in both releases",
        failing(|share, _| [0.05 * f64::from(share >= 0.5); 2]),
    ),
    (
        "30% higher latency",
        Case {
            slowdown: 1.3,
            ..IDENTICAL
        },
    ),
    (
        "Double the latency, which callers don't report",
        Case {
            slowdown: 2.0,
            reports_latencies: false,
            ..IDENTICAL
        },
    ),
];

const fn failing(error_rate: fn(f64, f64) -> [f64; 2]) -> Case {
    Case {
        error_rate,
        ..IDENTICAL
    }
}

/// Runs `count` rollouts, and returns their summaries and the median number of requests harmed.
fn runs(case: Case, rate: f64, count: u64) -> (Vec<Summary>, f64) {
    let seeds = (0..count).into_par_iter();
    let (summaries, harmed): (_, Vec<f64>) = seeds.map(|seed| run(case, rate, seed)).unzip();
    (summaries, median(harmed.into_iter()).unwrap())
}

fn stopped(summaries: &[Summary]) -> Vec<&Summary> {
    let stopped = summaries
        .iter()
        .filter(|summary| summary.state != State::Completed || summary.was_held());
    stopped.collect()
}

fn count(summaries: &[Summary], state: State) -> usize {
    summaries
        .iter()
        .filter(|summary| summary.state == state)
        .count()
}

#[test]
#[ignore = "takes minutes; `.ci/nightly rollouts` runs it"]
fn at_most_15_of_1000_identical_releases_are_stopped() {
    let case = Case {
        monitored_until: 0.0,
        reports_latencies: false,
        ..IDENTICAL
    };
    let (summaries, _) = runs(case, 100.0, 1_000);
    let stopped = stopped(&summaries);
    assert!(
        stopped.len() <= 15 && count(&summaries, State::RolledBack) <= 10,
        "{stopped:#?}"
    );
}

#[test]
fn at_most_3_of_100_identical_releases_with_20_methods_are_stopped() {
    let (summaries, _) = runs(
        Case {
            monitored_until: 0.0,
            ..IDENTICAL
        },
        10.0,
        100,
    );
    let stopped = stopped(&summaries);
    assert!(stopped.len() <= 3, "{stopped:#?}");
}

/// Confirms that the simulated service is noisy enough for the other tests to be meaningful.
#[test]
fn identical_releases_are_rolled_back_if_callers_do_not_name_instances() {
    let case = Case {
        reports_instances: false,
        monitored_until: 0.0,
        ..IDENTICAL
    };
    assert!((0..1_000).any(|seed| run(case, 100.0, seed).0.state == State::RolledBack));
}

/// Set `TRIMTAB_BLESS=1` to update the table.
#[test]
#[ignore = "takes minutes; `.ci/nightly rollouts` runs it"]
fn docs_table_matches_the_simulation() {
    let row = |name: &str, case, count| {
        let all = RATES.map(|rate| runs(case, rate, count));
        let cells = all
            .each_ref()
            .map(|(summaries, _)| cell(summaries))
            .join(" | ");
        let harmed = all
            .each_ref()
            .map(|(_, harmed)| format!("{harmed:.0}"))
            .join(" / ");
        (format!("| {name} | {cells} | {harmed} |"), all)
    };
    let (identical, all) = row("Identical", IDENTICAL, 1_000);
    for (summaries, _) in all {
        let stopped = stopped(&summaries);
        assert!(
            count(&summaries, State::RolledBack) <= 10 && stopped.len() <= 30,
            "{stopped:#?}"
        );
    }
    let bad = BAD_RELEASES.map(|(name, case)| row(name, case, 100).0);
    let table = format!("{identical}\n{}", bad.join("\n"));

    let page = fs::read_to_string(PAGE).unwrap();
    let (printed, _) = page
        .split_once(TABLE_HEADER)
        .unwrap()
        .1
        .split_once("\n\n")
        .unwrap();
    if std::env::var_os("TRIMTAB_BLESS").is_some() {
        fs::write(PAGE, page.replace(printed, &table)).unwrap();
    } else {
        assert_eq!(printed, table);
    }
}

fn cell(summaries: &[Summary]) -> String {
    let states = [
        (State::Completed, "shipped"),
        (State::Held, "held"),
        (State::RolledBack, "rolled back"),
    ];
    let parts = states.into_iter().filter_map(|(state, name)| {
        let percent = (1_000 * count(summaries, state) / summaries.len()) as f64 / 10.0;
        (percent > 0.0).then(|| format!("{percent}% {name}"))
    });
    let minute = median(summaries.iter().map(|summary| summary.minute)).unwrap();
    format!("{}; {minute:.1} min", Vec::from_iter(parts).join(", "))
}
