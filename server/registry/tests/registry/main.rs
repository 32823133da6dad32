//! Tests of the registry through its public API.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "what a test sets up must succeed; clippy knows test functions only"
)]

mod addresses;
mod changes;
mod decisions;
mod encoding;
mod expire_leases;
mod forget;
mod idempotency;
mod invariants;
mod names;
mod overrides;
mod policy;
mod properties;
mod rebase_revisions;
mod registration;
mod revocation;
mod rollback;
mod rollout;
mod rollout_events;
mod rollout_records;
mod rules;
mod shift;
mod snapshot;
mod sources;
mod steps;
mod stored_log;
mod teardown;
mod world;
