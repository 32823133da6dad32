//! Tests of whole registries over real sockets. Each module tests one topic.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking, and so does what sets it up"
)]

mod address_reuse;
mod audit;
mod balancing;
mod busy_clients;
mod certificates;
mod chain;
mod coverage;
mod deltas;
mod drain_expiry;
mod failing_release;
mod forwarding;
mod group_by_name;
mod identities;
mod invalid_requests;
mod large_view;
mod latencies;
mod liveness;
mod mass_expiry;
mod members;
mod policy;
mod read_load;
mod recovery;
mod register_batch;
mod roles;
mod rules;
mod sources;
mod standard_services;
mod status;
mod watching;
mod xds;
