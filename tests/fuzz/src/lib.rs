//! Fuzz targets and seed inputs for every parser of untrusted data.
//!
//! `libfuzzer/` contains the `cargo fuzz` binaries; see README.md for how to run them. The targets
//! live in the main workspace so that they're always compiled and can be tested without a fuzzer.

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

/// A parser under test, with assertions on its output.
#[derive(Debug)]
pub struct Target {
    /// The name of the target's binary in `libfuzzer/`.
    pub name: &'static str,
    /// Runs one input, returning `None` if the parser rejects it and panicking on a bug.
    pub run: fn(&[u8]) -> Option<()>,
    /// Inputs that the parser accepts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

impl Target {
    /// Writes the seeds to this target's `cargo fuzz` corpus directory.
    pub fn write_seeds(&self) {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("libfuzzer/corpus");
        let corpus = corpus.join(self.name);
        fs::create_dir_all(&corpus).expect("a directory");
        for (number, seed) in (self.seeds)().into_iter().enumerate() {
            fs::write(corpus.join(format!("seed-{number}")), seed).expect("writable");
        }
    }
}
