//! Tests of the checks: they must find each planted bug.

use rayon::prelude::*;

use crate::planted::Planted;
use crate::{live, setting};

/// The tests for planted bugs that need more seeds than this run only each night.
const SEEDS_OF_A_TEST: u64 = 500;

#[test]
fn planted_bugs_are_found() {
    find_all(|within| within <= SEEDS_OF_A_TEST);
}

#[test]
#[ignore = "minutes: the planted bugs that take the most seeds"]
fn rare_planted_bugs_are_found() {
    find_all(|within| within > SEEDS_OF_A_TEST);
}

fn find_all(is_meant: impl Fn(u64) -> bool + Sync) {
    let planted = Planted::ALL.into_par_iter();
    let planted = planted.filter(|(_, within)| is_meant(*within));
    let found = planted.map(|(planted, within)| (planted, within, find(planted, within)));
    for (planted, within, found) in found.collect::<Vec<_>>() {
        let (seed, reason) = found.unwrap_or_else(|| panic!("{planted:?}: not in {within} seeds"));
        println!("{planted:?}: seed {seed} of {within}: {reason}");
    }
}

/// The first seed that finds a planted bug, and the error.
fn find(planted: Planted, within: u64) -> Option<(u64, String)> {
    (0..within).find_map(|seed| Some((seed, live(seed, Some(planted)).err()?)))
}

#[test]
#[ignore = "a measurement: how many of TRIMTAB_SIM_SEEDS seeds find each planted bug"]
fn how_often_planted_bugs_are_found() {
    let count = setting("TRIMTAB_SIM_SEEDS").unwrap_or(100);
    let only = std::env::var("TRIMTAB_SIM_PLANTED").ok();
    for (planted, _) in Planted::ALL {
        if only
            .as_ref()
            .is_some_and(|only| *only != format!("{planted:?}"))
        {
            continue;
        }
        let seeds = (0..count).into_par_iter();
        let found = seeds.filter_map(|seed| live(seed, Some(planted)).err());
        let found: Vec<String> = found.collect();
        let first = found.first().map_or("", String::as_str);
        println!("{planted:?}: {} of {count} seeds: {first}", found.len());
    }
}
