//! Tests with real processes in network namespaces, while networks, processes and disks fail.
//!
//! docs/internals/fault-injection.md describes the scenarios and the checks. The replicas run
//! `trimtab serve`. All other processes of a scenario run this test program: see `actors`.
//!
//! `cargo full --test machines [NAME]` runs the scenarios whose name contains NAME.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test fails by panicking, and tells how it went"
)]

mod actors;
mod checker_self_test;
mod clock;
mod fixture;
mod network;
mod oracles;
mod process;
mod record;
mod replicas;
mod runner;
mod scenarios;
mod stalls;

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [run, actor] if run == actors::ACTOR_ARG => actors::run(actor),
        _ => runner::run(),
    }
}
