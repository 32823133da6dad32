//! Deterministic simulation of a cluster, running production code on a virtual clock with a faulty
//! network and disks.
//!
//! `world` owns the event queue, `faults` injects failures, and `ledger` records the ground truth
//! that every step is checked against. See docs/internals/simulation.md for details.
//!
//! - `TRIMTAB_SIM_SEED=K` replays seed K.
//! - `TRIMTAB_SIM_SEEDS=N` runs N seeds, starting at `TRIMTAB_SIM_FIRST`.
//! - `TRIMTAB_SIM_PLANTED=NAME` limits `how_often_planted_bugs_are_found` to one bug.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "tests and their helpers fail by panicking"
)]
#![cfg_attr(
    not(feature = "full"),
    allow(dead_code, reason = "only the full tier plants bugs")
)]

mod blocked_disks;
mod callers;
mod connections;
mod counts;
mod decisions;
mod delayed;
#[path = "../../server/src/raft/storage/testing.rs"]
mod disk;
mod expected;
mod faults;
mod fleet;
mod host;
mod ledger;
mod lost_registry;
mod machines;
mod network;
mod operator;
mod packet;
mod picks;
mod planted;
#[cfg(feature = "full")]
mod planted_bugs;
mod policies;
mod registry_rules;
mod reordering;
mod requests;
mod rng;
mod rolling;
mod rollouts;
mod run;
mod scripts;
mod streams;
mod switches;
mod trace;
mod transmission;
mod vanished_instances;
mod world;
mod wrong_deltas;

use std::panic::{AssertUnwindSafe, catch_unwind};

use rayon::prelude::*;
use trimtab_tests::{checker, history};

use crate::counts::Counts;
use crate::planted::PlantedBug;

/// Default for `TRIMTAB_SIM_SEEDS`, small enough to finish in seconds.
const SEEDS_DEFAULT: u64 = 50;
/// Number of seeds to run between printing failures.
const SEED_BATCH_SIZE: usize = 50;
/// Error prefix for a run that panicked.
const PANICKED: &str = "panicked";

fn setting(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    let number = value.parse();
    Some(number.unwrap_or_else(|_| panic!("{name} is {value:?}, not a number")))
}

/// Runs one seed, enabling any faults needed to expose the planted bug.
fn run_seed(seed: u64, planted: Option<PlantedBug>) -> Result<Counts, String> {
    run_seed_targeting(seed, planted, planted)
}

/// Runs one seed with the faults needed to expose `target_bug`, converting panics to errors.
fn run_seed_targeting(
    seed: u64,
    target_bug: Option<PlantedBug>,
    planted: Option<PlantedBug>,
) -> Result<Counts, String> {
    let result = catch_unwind(AssertUnwindSafe(|| run::run(seed, target_bug, planted)));
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
        Err(format!("{PANICKED}: {}", text.unwrap_or_default()))
    })
}

#[test]
fn invariants_hold_under_random_faults() {
    let replayed = setting("TRIMTAB_SIM_SEED");
    let count = replayed.map_or(setting("TRIMTAB_SIM_SEEDS").unwrap_or(SEEDS_DEFAULT), |_| 1);
    let first = replayed.unwrap_or_else(|| setting("TRIMTAB_SIM_FIRST").unwrap_or(1));
    println!("simulating {count} seeds from {first}");
    let mut total = Counts::default();
    let mut failed = 0;
    let seeds: Vec<u64> = (first..first + count).collect();
    // Run in batches so that failures are printed early and from this thread, the only one whose
    // output libtest captures.
    for seeds in seeds.chunks(SEED_BATCH_SIZE) {
        let result = seeds.par_iter().map(|seed| (seed, run_seed(*seed, None)));
        for (seed, result) in result.collect::<Vec<_>>() {
            match result {
                Ok(counts) => total.add(&counts),
                Err(reason) => {
                    failed += 1;
                    println!("seed {seed}: {reason}\nreplay: {}", replay(*seed));
                }
            }
        }
    }
    println!("{total:#?}");
    assert_eq!(
        failed, 0,
        "failures in {count} seeds from {first}; see above"
    );
}

/// Returns the command that replays a seed with the same build profile.
fn replay(seed: u64) -> String {
    let profile = if cfg!(debug_assertions) {
        ""
    } else {
        " --release"
    };
    format!(
        "TRIMTAB_SIM_SEED={seed} cargo test{profile} --test simulation invariants -- --nocapture"
    )
}

#[test]
fn same_seed_produces_identical_runs() {
    for seed in [1, 2, 4] {
        assert_eq!(run_seed(seed, None), run_seed(seed, None), "seed {seed}");
    }
}
