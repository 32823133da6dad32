//! Fault injection tests that run real processes in network namespaces and subject them to network,
//! process and disk failures.
//!
//! Replicas run `trimtab serve`, and every other process re-executes this binary (see `actors`).
//! docs/internals/fault-injection.md describes the scenarios and what they check.
//!
//! `cargo full --test machines [NAME]` runs the scenarios whose names contain NAME.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "tests fail by panicking and print their progress"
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
