//! Tests of third-party clients against real replicas: grpcio, grpc-js, grpc-go, grpc-java, Envoy
//! and
//! `dig`. The client crate of Trimtab runs beside them.
//!
//! `tests/system/interop/install` installs the clients. Scenarios add rows to the table in
//! docs/reference/client-support.md.
//! `TRIMTAB_BLESS=1` writes it.
//!
//! `cargo full --test interop [NAME]` runs the scenarios whose names contain NAME.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test fails by panicking, and tells how it went"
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

/// The program under test.
const TRIMTAB: &str = env!("CARGO_BIN_EXE_trimtab");

fn main() -> ExitCode {
    runner::run()
}
