//! One replica of a Trimtab registry. ARCHITECTURE.md describes the modules.

#![allow(
    missing_docs,
    reason = "this crate is no library for others: a comment stands where a name does not say enough"
)]

// `storage/testing.rs` is compiled here and in the simulation, and names this crate.
#[cfg(test)]
extern crate self as trimtab_server;

pub mod api;
pub mod audit;
pub mod auth;
pub mod backup;
pub mod bootstrap;
mod cluster_version;
pub mod config;
pub mod convert;
mod drain_expiry;
pub mod event_dispatch;
pub mod lease;
pub mod node;
pub mod raft;
mod sparse_map;
mod wall_clock;
pub mod watch;
