//! Compares each balancing policy with round robin and tower's `PeakEwma`, in simulated time.
//!
//! Every balancer sees the same requests. The results are published in
//! `docs/internals/load-balancer.md`.

mod balancers;
mod fleets;
mod run;

use std::ops::Range;
use std::{fs, thread};

use self::balancers::Algorithm;
use self::fleets::{Behavior, Fleet};
use self::run::{Summary, run};
use crate::outcome::Outcome;
use crate::policy::Balancing;

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/internals/load-balancer.md"
);

const TABLE_HEADER: &str = "\
| Fleet | `least-loaded` | `round-robin` | `consistent-hash` | Plain round robin | PeakEwma |
|---|--:|--:|--:|--:|--:|
";

const COLUMNS: [Algorithm; 5] = [
    Algorithm::Trimtab(Balancing::LeastLoaded),
    Algorithm::Trimtab(Balancing::RoundRobin),
    Algorithm::Trimtab(Balancing::ConsistentHash),
    Algorithm::RoundRobin,
    Algorithm::PeakEwma,
];

/// The published seeds. Tune the balancer on others.
const SEEDS: Range<u64> = 9_000..9_002;

/// How much higher the default policy's p99 may be than the better baseline's.
const P99_FACTOR_MAX: f64 = 1.2;

/// How many percentage points of lost requests are attributed to chance.
const LOSS_NOISE: f64 = 0.1;

/// Set `TRIMTAB_BLESS=1` to update the table.
#[test]
fn default_policy_keeps_up_with_the_baselines_as_published() {
    let fleets = fleets::all();
    let rows: Vec<[Summary; 5]> = thread::scope(|scope| {
        let threads: Vec<_> = fleets
            .iter()
            .map(|fleet| scope.spawn(|| COLUMNS.map(|column| run(fleet, column, SEEDS))))
            .collect();
        let rows = threads.into_iter().map(|thread| thread.join().unwrap());
        rows.collect()
    });

    let lines = fleets.iter().zip(&rows).map(|(fleet, row)| {
        let cells = row.map(|summary| summary.to_string());
        format!("| {} | {} |", fleet.name, cells.join(" | "))
    });
    let table = lines.collect::<Vec<_>>().join("\n");
    println!("{table}");

    for (fleet, row) in fleets.iter().zip(rows) {
        assert_within_bounds(fleet, row);
    }
    compare_with_docs(&table);
}

fn assert_within_bounds(fleet: &Fleet, [default, _, _, round_robin, peak_ewma]: [Summary; 5]) {
    let name = fleet.name;
    let extra_loss = default.lost_percent - round_robin.lost_percent;
    assert!(
        extra_loss <= fleet.known_extra_loss + LOSS_NOISE,
        "{name}: {default}"
    );

    // In a saturated fleet, a balancer can lower its p99 by losing more requests.
    if !fleet.is_saturated {
        let p99_max = round_robin.p99.min(peak_ewma.p99).mul_f64(P99_FACTOR_MAX);
        assert!(default.p99 <= p99_max, "{name}: {default}");
    }
}

fn compare_with_docs(table: &str) {
    let page = fs::read_to_string(PAGE).unwrap();
    let (before, rest) = page.split_once(TABLE_HEADER).unwrap();
    let (published, after) = rest.split_once("\n\n").unwrap();

    if std::env::var_os("TRIMTAB_BLESS").is_some() {
        fs::write(PAGE, format!("{before}{TABLE_HEADER}{table}\n\n{after}")).unwrap();
    } else {
        assert_eq!(published, table, "set TRIMTAB_BLESS=1 to update {PAGE}");
    }
}

/// The user's rejections all come from one instance. If they counted against it, requests without
/// a key would overload the other.
#[test]
fn abusive_key_does_not_drive_traffic_off_its_instance() {
    let hashing = Algorithm::Trimtab(Balancing::ConsistentHash);
    let fleet = Fleet {
        keyed: 0.0,
        ..fleets::abusive_key()
    };
    assert_eq!(run(&fleet, hashing, SEEDS).lost_percent, 0.0);
}

#[test]
fn instance_that_rejects_everything_gets_little_traffic() {
    let default = Algorithm::Trimtab(Balancing::LeastLoaded);
    for outcome in [Outcome::ClientError, Outcome::Overloaded] {
        let fleet = Fleet::one_of_three("", Behavior::Rejects(1.0, outcome));
        let summary = run(&fleet, default, SEEDS);
        assert!(summary.lost_percent < 3.0, "{outcome:?}: {summary}");
    }
}

#[test]
fn instance_regains_its_share_when_most_responses_are_404s() {
    let default = Algorithm::Trimtab(Balancing::LeastLoaded);
    let share = run(&fleets::cold_with_404s(), default, SEEDS).late_share_percent;
    assert!(share > 17.5, "one of five instances got {share}%");
}

/// This fleet's p99 is noisy, so it needs more seeds than the table.
#[test]
fn chance_differences_in_error_rates_do_not_hide_a_slow_instance() {
    let default = Algorithm::Trimtab(Balancing::LeastLoaded);
    let seeds = || SEEDS.start..SEEDS.start + 6;
    let mut fleet = fleets::slow_with_404s();
    let with_404s = run(&fleet, default, seeds());
    let peak_ewma = run(&fleet, Algorithm::PeakEwma, seeds());
    fleet.not_found = 0.0;
    let without = run(&fleet, default, seeds());

    let results = format!("{with_404s}; without 404s: {without}; PeakEwma: {peak_ewma}");
    println!("{results}");
    assert!(
        with_404s.lost_percent <= peak_ewma.lost_percent,
        "{results}"
    );
    assert!(
        with_404s.p99 <= without.p99.mul_f64(P99_FACTOR_MAX),
        "{results}"
    );
}
