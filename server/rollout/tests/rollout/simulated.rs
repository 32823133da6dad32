//! How often each kind of release ships, in a service with random failures.

use std::fs;

use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use trimtab_load::summary::median;
use trimtab_registry::rollout::State;

use crate::noisy_service::{Case, End, IDENTICAL, run};

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/concepts/rollouts.md"
);
const HEAD: &str =
    "| new release | 10 calls/s | 100 calls/s | 3,000 calls/s |\n|---|---|---|---|\n";
const RATES: [f64; 3] = [10.0, 100.0, 3_000.0];

const BAD_RELEASES: [(&str, Case); 7] = [
    ("fails all calls", failing(|_, _| [1.0, 0.0])),
    ("fails 2%", failing(|_, _| [0.02, 0.0])),
    ("fails 0.4%", failing(|_, _| [0.004, 0.0])),
    (
        "fails 30% from minute 20",
        failing(|_, minute| [0.3 * f64::from(minute > 20.0), 0.0]),
    ),
    (
        "overloads a shared database: both fail 5% from a share of 50%",
        failing(|share, _| [0.05 * f64::from(share >= 0.5); 2]),
    ),
    (
        "1.3 times as slow",
        Case {
            slowdown: 1.3,
            ..IDENTICAL
        },
    ),
    (
        "twice as slow, and callers report no latency",
        Case {
            slowdown: 2.0,
            reports_latencies: false,
            ..IDENTICAL
        },
    ),
];

const fn failing(fails: fn(f64, f64) -> [f64; 2]) -> Case {
    Case { fails, ..IDENTICAL }
}

fn runs(case: Case, rate: f64, count: u64) -> Vec<End> {
    (0..count)
        .into_par_iter()
        .map(|seed| run(case, rate, seed))
        .collect()
}

fn count(ends: &[End], state: State) -> usize {
    ends.iter().filter(|end| end.state == state).count()
}

#[test]
fn at_most_15_of_1000_identical_releases_are_stopped() {
    let case = Case {
        watched_until: 0.0,
        reports_latencies: false,
        ..IDENTICAL
    };
    let ends = runs(case, 100.0, 1_000);
    let counts = [State::Done, State::RolledBack].map(|state| count(&ends, state));
    assert!(counts[0] >= 985 && counts[1] <= 10, "{counts:?}");
}

#[test]
fn at_most_3_of_100_identical_releases_with_20_methods_are_stopped() {
    let ends = runs(
        Case {
            watched_until: 0.0,
            ..IDENTICAL
        },
        10.0,
        100,
    );
    let stopped = Vec::from_iter(
        ends.iter()
            .filter(|end| end.state != State::Done)
            .map(|end| &end.message),
    );
    assert!(stopped.len() <= 3, "{stopped:#?}");
}

/// Shows that the simulated service is noisy enough to test anything.
#[test]
fn identical_releases_are_rolled_back_if_callers_do_not_name_instances() {
    let case = Case {
        names_instances: false,
        watched_until: 0.0,
        ..IDENTICAL
    };
    assert!((0..1_000).any(|seed| run(case, 100.0, seed).state == State::RolledBack));
}

/// With `TRIMTAB_BLESS=1`, it writes the table.
#[test]
#[ignore = "takes minutes; `.ci/nightly rollouts` runs it"]
fn table_in_the_docs_is_that_of_the_simulation() {
    let identical = RATES.map(|rate| {
        let ends = runs(IDENTICAL, rate, 1_000);
        let is_kept = count(&ends, State::RolledBack) <= 10 && count(&ends, State::Held) <= 30;
        assert!(is_kept, "{rate}: {}", cell(&ends));
        cell(&ends)
    });
    let bad =
        BAD_RELEASES.map(|(name, case)| (name, RATES.map(|rate| cell(&runs(case, rate, 100)))));
    let rows = [("identical", identical)].into_iter().chain(bad);
    let table =
        Vec::from_iter(rows.map(|(name, cells)| format!("| {name} | {} |", cells.join(" | "))))
            .join("\n");

    let page = fs::read_to_string(PAGE).unwrap();
    let (printed, _) = page.split_once(HEAD).unwrap().1.split_once("\n\n").unwrap();
    if std::env::var_os("TRIMTAB_BLESS").is_some() {
        fs::write(PAGE, page.replace(printed, &table)).unwrap();
    } else {
        assert_eq!(printed, table);
    }
}

fn cell(ends: &[End]) -> String {
    let states = [
        (State::Done, "shipped"),
        (State::Held, "held"),
        (State::RolledBack, "rolled back"),
    ];
    let parts = states.into_iter().filter_map(|(state, name)| {
        let percent = (1_000 * count(ends, state) / ends.len()) as f64 / 10.0;
        (percent > 0.0).then(|| format!("{percent}% {name}"))
    });
    let minute = median(ends.iter().map(|end| end.minute)).unwrap();
    let failed = median(ends.iter().map(|end| end.failed)).filter(|failed| *failed > 0.0);
    let failed = failed
        .map(|failed| format!("; {failed:.0} calls fail"))
        .unwrap_or_default();
    format!(
        "{}; {minute:.1} min{failed}",
        Vec::from_iter(parts).join(", ")
    )
}
