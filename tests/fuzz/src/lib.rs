//! What the fuzzer runs: each parser of untrusted bytes, with valid inputs to start from.
//!
//! `libfuzzer/` has the programs for `cargo fuzz`, and README.md says how to run them. The targets
//! are in this workspace so that every build compiles them, and a test runs them without a fuzzer.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a target reports a bug by panicking"
)]

pub mod certificate;
pub mod command;
pub mod connection_opening;
pub mod decoded_size;
#[path = "../../../server/src/raft/storage/testing.rs"]
mod disk;
pub mod dns_query;
pub mod eureka_registration;
mod golden;
pub mod log_segment;
pub mod scrape;
pub mod snapshot;
pub mod view_delta;

use std::fs;
use std::path::Path;

/// A parser and the checks of its result.
#[derive(Debug)]
pub struct Target {
    /// The name of its program in `libfuzzer/`.
    pub name: &'static str,
    /// Returns `None` if the parser refuses the input. Panics if it finds a bug.
    pub run: fn(&[u8]) -> Option<()>,
    /// Inputs that the parser accepts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

impl Target {
    /// Writes the seeds to the directory in which `cargo fuzz` keeps the inputs of this target.
    pub fn write_seeds(&self) {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("libfuzzer/corpus");
        let corpus = corpus.join(self.name);
        fs::create_dir_all(&corpus).expect("a directory");
        for (number, seed) in (self.seeds)().into_iter().enumerate() {
            fs::write(corpus.join(format!("seed-{number}")), seed).expect("writable");
        }
    }
}
