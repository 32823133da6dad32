//! Runs the fuzz targets without a fuzzer, so that they keep working.

use std::fs;
use std::panic::catch_unwind;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use trimtab_fuzz::*;

const TARGETS: &[Target] = &[
    certificate::TARGET,
    command::TARGET,
    connection_opening::TARGET,
    decoded_size::TARGET,
    dns_query::TARGET,
    eureka_registration::TARGET,
    log_segment::TARGET,
    scrape::TARGET,
    snapshot::TARGET,
    view_delta::TARGET,
];

/// Number of mutated inputs per target.
const RUNS: usize = 1_000;

/// A fuzzer that starts from invalid seeds rarely gets past the first validation check.
#[test]
fn seeds_are_accepted() {
    for target in TARGETS {
        let seeds = (target.seeds)();
        assert!(!seeds.is_empty(), "{} has no seeds", target.name);
        for seed in seeds {
            assert!((target.run)(&seed).is_some(), "{}: {seed:x?}", target.name);
        }
    }
}

#[test]
fn mutated_seeds_do_not_panic() {
    let mut rng = SmallRng::seed_from_u64(1);
    for target in TARGETS {
        for mut input in (target.seeds)().into_iter().cycle().take(RUNS) {
            for _ in 0..rng.random_range(1..4) {
                let at = rng.random_range(0..input.len());
                input[at] = rng.random();
            }
            if rng.random_ratio(1, 10) {
                input.truncate(rng.random_range(0..input.len()));
            }
            let ran = catch_unwind(|| (target.run)(&input));
            assert!(ran.is_ok(), "{}: {input:x?}", target.name);
        }
    }
}

#[test]
fn every_target_has_a_libfuzzer_binary() {
    let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("libfuzzer");
    let manifest = fs::read_to_string(fuzz.join("Cargo.toml")).expect("readable");
    for Target { name, .. } in TARGETS {
        let path = format!("fuzz_targets/{name}.rs");
        assert!(
            manifest.contains(&path),
            "libfuzzer/Cargo.toml lacks {path}"
        );
        let program = fs::read_to_string(fuzz.join(&path)).expect("readable");
        assert!(program.contains(&format!("::{name}::TARGET")), "{path}");
    }
}
