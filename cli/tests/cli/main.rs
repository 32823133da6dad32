//! Tests of the `trimtab` program: processes, exit codes and golden output.
//!
//! `TRIMTAB_BLESS=1 cargo test --test cli` updates the golden files.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "what a test sets up must succeed; clippy knows test functions only"
)]
#![cfg_attr(
    not(feature = "full"),
    allow(
        dead_code,
        unused_imports,
        reason = "some helpers serve only the full tier"
    )
)]

mod alarms;
#[cfg(feature = "full")]
mod blocked_disk;
#[cfg(feature = "full")]
mod causes;
#[cfg(feature = "full")]
mod certificates;
mod changes;
mod check;
#[cfg(feature = "full")]
mod connection_limit;
#[cfg(feature = "full")]
mod demo;
#[cfg(feature = "full")]
mod dns_clients;
mod docs;
mod drains;
mod emergency;
mod environment;
mod errors;
mod eureka;
#[cfg(feature = "full")]
mod failing_replica;
#[cfg(feature = "full")]
mod frozen_replica;
mod golden;
mod help;
#[cfg(feature = "full")]
mod hung_caller;
#[cfg(feature = "full")]
mod hung_replica;
#[cfg(feature = "full")]
mod link;
#[cfg(feature = "full")]
mod lost_callers;
mod members;
mod names;
mod other_protocols;
#[cfg(feature = "full")]
mod overload;
mod process;
mod read_commands;
mod rollback;
mod rollout;
mod rules;
mod security;
mod serve;
#[cfg(feature = "full")]
mod single_endpoint;
mod snapshot;
mod sources;
mod spans;
#[cfg(feature = "full")]
mod split_brain;
mod statefulset;
mod teardown;
mod version_skew;
