//! The replicated log, which every replica applies to its own copy of the registry.
//!
//! [`handle::Handle`] accepts commands on any replica and queues them for the Raft thread
//! (`raft_loop`). In each round, [`ready_handler`] feeds a batch of inputs to [`node`], which
//! combines Raft and the registry without doing I/O or reading a clock. The handler then persists
//! and sends the node's output and notifies the [`apply_listener::ApplyListener`]. Committed
//! entries are never skipped: one that can't be decoded or applied stops the replica.
//!
//! Followers forward proposals to the leader as Raft messages and respond once they have applied
//! them locally. A proposal is tagged with its term and has no effect in any other, so its fate is
//! known as soon as an entry from a later term is applied.

pub mod apply_listener;
pub mod backup;
pub mod conf_change;
pub mod config;
pub mod entry;
pub mod error;
pub mod handle;
pub mod health;
pub mod initial_state;
pub mod log;
mod log_hashes;
mod logger;
pub mod membership;
pub mod message;
pub mod node;
pub mod other_clusters;
mod peer_activity;
mod pending_proposals;
mod pending_reads;
mod raft_loop;
pub mod ready;
pub mod ready_handler;
pub mod removal;
pub mod request;
pub mod serving;
pub mod snapshot;
pub mod snapshot_receiver;
mod snapshot_thread;
pub mod start;
pub mod status;
pub mod storage;
#[cfg(test)]
pub(crate) mod testing;
mod ticker;
pub mod traits;
pub mod transport;

#[cfg(test)]
mod tests;
