//! One replica of a Trimtab registry. ARCHITECTURE.md describes the modules.

#![allow(
    missing_docs,
    reason = "this crate is no library for others: a comment stands where a name does not say enough"
)]

// `storage/testing.rs` is compiled here and in the simulation, and names this crate.
#[cfg(test)]
extern crate self as trimtab_server;

mod admin;
pub mod admission;
pub mod api;
pub mod audit;
pub mod auth;
pub mod backup;
pub mod bootstrap;
pub mod callers;
pub mod config;
mod controllers;
pub mod convert;
mod http_client;
mod latency_histogram;
pub mod lease;
pub mod load;
mod long_work;
pub mod net;
pub mod node;
pub mod raft;
pub mod replica;
pub mod scrape;
mod sparse_map;
pub mod tasks;
pub mod views;
mod wall_clock;
pub mod webhook_sender;
