//! Integration tests that run complete registries over real sockets, with one module per topic.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "tests and their helpers report failures by panicking"
)]
#![cfg_attr(
    not(feature = "full"),
    allow(
        dead_code,
        unused_imports,
        reason = "some helpers are only used with the `full` feature"
    )
)]

mod address_reuse;
mod audit;
mod balancing;
#[cfg(feature = "full")]
mod busy_clients;
mod certificates;
mod chain;
mod coverage;
mod deltas;
mod describe;
mod drain_expiry;
mod failing_release;
mod forged_reports;
mod forwarding;
mod group_by_name;
mod identities;
mod invalid_requests;
mod large_fleet;
mod large_view;
mod latencies;
mod liveness;
mod mass_expiry;
mod members;
mod policy;
mod recovery;
mod response_features;
mod roles;
mod rollout_plan;
mod rules;
mod scrapes;
#[cfg(feature = "full")]
mod slow_link;
mod sources;
mod standard_services;
mod status;
mod tenants;
mod version_skew;
mod watching;
mod xds;
