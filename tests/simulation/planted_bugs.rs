//! Tests the checks themselves: each planted bug must be caught by its intended check.

use rayon::prelude::*;

use crate::planted::PlantedBug;
use crate::{PANICKED, run_seed, run_seed_targeting, setting};

/// Bugs with a larger seed budget than this are only tested nightly.
const SEEDS_PER_TEST_MAX: u64 = 500;

#[test]
fn planted_bugs_are_found() {
    find_all(|within| within <= SEEDS_PER_TEST_MAX);
}

#[test]
#[ignore = "slow: these bugs take minutes to find"]
fn rare_planted_bugs_are_found() {
    find_all(|within| within > SEEDS_PER_TEST_MAX);
}

fn find_all(is_selected: impl Fn(u64) -> bool + Sync) {
    let planted = PlantedBug::ALL.into_par_iter();
    let planted = planted.filter(|(_, within)| is_selected(*within));
    let results = planted.map(|(planted, within)| (planted, find(planted, within)));
    let mut missed = Vec::new();
    for (planted, result) in results.collect::<Vec<_>>() {
        match result {
            Ok(found) => println!("{planted:?}: {found}"),
            Err(problem) => missed.push(format!("{planted:?}: {problem}")),
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

/// Describes the first seed in which the intended check catches a planted bug.
///
/// The seed must pass without the bug. Other errors don't stop the search, since one bug can
/// violate several invariants.
fn find(planted: PlantedBug, within: u64) -> Result<String, String> {
    let mut others = Vec::new();
    for seed in 0..within {
        match run_seed(seed, Some(planted)) {
            Ok(_) => {}
            Err(reason) if is_found(planted, &reason) => {
                return match run_seed_targeting(seed, Some(planted), None) {
                    Ok(_) => Ok(format!("seed {seed} of {within}: {reason}")),
                    Err(reason) => Err(format!("seed {seed} fails without the bug: {reason}")),
                };
            }
            Err(reason) => others.push(format!("\n  seed {seed}: {reason:.200}")),
        }
    }
    Err(format!(
        "none of {within} seeds failed with {:?}; {} failed with other errors{}",
        planted.check(),
        others.len(),
        String::from_iter(others.into_iter().take(10))
    ))
}

fn is_found(planted: PlantedBug, reason: &str) -> bool {
    !reason.starts_with(PANICKED) && reason.contains(planted.check())
}

#[test]
#[ignore = "measures how many of TRIMTAB_SIM_SEEDS seeds find each planted bug"]
fn how_often_planted_bugs_are_found() {
    let count = setting("TRIMTAB_SIM_SEEDS").unwrap_or(100);
    let only = std::env::var("TRIMTAB_SIM_PLANTED").ok();
    for (planted, _) in PlantedBug::ALL {
        if only
            .as_ref()
            .is_some_and(|only| *only != format!("{planted:?}"))
        {
            continue;
        }
        let seeds = (0..count).into_par_iter();
        let found = seeds.filter_map(|seed| run_seed(seed, Some(planted)).err());
        let found: Vec<String> = found.filter(|reason| is_found(planted, reason)).collect();
        let first = found.first().map_or("", String::as_str);
        println!("{planted:?}: {} of {count} seeds: {first}", found.len());
    }
}
