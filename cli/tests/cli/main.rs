//! Tests of the `trimtab` program: processes, exit codes and golden output.
//!
//! `TRIMTAB_BLESS=1 cargo test -p trimtab` updates the golden files.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "what a test sets up must succeed; clippy knows test functions only"
)]

mod alarms;
mod certificates;
mod changes;
// Only Linux accepts all addresses of 127.0.0.0/8 without configuration.
#[cfg(target_os = "linux")]
mod connection_limit;
mod demo;
mod dns_clients;
mod docs;
mod drains;
mod environment;
mod errors;
mod failing_replica;
mod frozen_replica;
mod golden;
mod help;
mod hung_caller;
mod hung_replica;
mod lost_callers;
mod members;
mod names;
mod one_endpoint;
mod one_truth;
mod other_protocols;
#[cfg(target_os = "linux")]
mod overload;
mod process;
mod read_commands;
mod rollback;
mod rollout;
mod route;
mod security;
mod serve;
mod snapshot;
mod sources;
mod statefulset;
mod teardown;
