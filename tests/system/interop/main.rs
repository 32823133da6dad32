//! Interoperability tests that run grpcio, grpc-js, grpc-go, grpc-java, Envoy, `dig` and the
//! Trimtab client crate against real replicas.
//!
//! Install the clients with `tests/system/interop/install`. Results are checked against the table
//! in docs/reference/client-support.md; set `TRIMTAB_BLESS=1` to update it.
//!
//! `cargo full --test interop [NAME]` runs the scenarios whose names contain NAME.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "tests fail by panicking and print their progress"
)]

mod admin;
mod binomial_test;
mod callers;
mod fixture;
mod installs;
mod instances;
mod page;
mod requests;
mod runner;
mod scenarios;
mod scripted;
mod table;

use std::process::ExitCode;

/// The binary under test.
const TRIMTAB: &str = env!("CARGO_BIN_EXE_trimtab");

fn main() -> ExitCode {
    runner::run()
}
