//! A Trimtab registry replica.
//!
//! Every durable change is a command in the Raft log, which all replicas apply to the same state
//! machine. A request is admitted by [`net`], decoded by [`api`] or one of the [`adapters`], and
//! turned into a command by [`operations`] or [`instances`]. Once the command is applied,
//! [`callers`] streams the new view to callers and collects their acks. Keepalives, acks and load
//! reports are held in memory and never enter the log.
//!
//! [`node::Node`] starts and stops these components. They form layers, and each only imports those
//! below it. See ARCHITECTURE.md for the full map.

#![allow(
    missing_docs,
    reason = "internal crate: items are only documented where the name isn't enough"
)]

// `storage/testing.rs` refers to this crate by name because the simulation also compiles it.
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
