//! One replica of a Trimtab registry. ARCHITECTURE.md describes the modules.

#![allow(
    missing_docs,
    reason = "this crate is no library for others: a comment stands where a name does not say enough"
)]

// `storage/testing.rs` is compiled here and in the simulation, and names this crate.
#[cfg(test)]
extern crate self as trimtab_server;

pub mod adapters;
mod advice;
pub mod api;
pub mod audit;
pub mod auth;
pub mod callers;
pub mod cluster;
pub mod config;
pub mod convert;
pub mod errors;
pub mod instances;
mod latency_histogram;
mod long_work;
pub mod monitor;
pub mod net;
pub mod node;
pub mod operations;
pub mod raft;
mod sparse_map;
pub mod tasks;
mod wall_clock;
