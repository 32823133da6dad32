//! The replicated log, applied to one registry on every replica.
//!
//! [`handle::Handle`] accepts commands on any replica. One thread (`raft_loop`) passes them to
//! [`ready_handler`], round by round. It steps [`node`], which is Raft and the registry without I/O
//! or clock. Then it saves and sends what the node returned, and calls the
//! [`apply_listener::ApplyListener`]. A committed entry that cannot be read or applied stops the
//! replica. It is never skipped.
//!
//! A follower forwards proposals to the leader by Raft's own message, and answers when it has
//! applied them. Each proposal names its term, and has no effect in another one. So its result is
//! known as soon as an entry of a later term is applied.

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
