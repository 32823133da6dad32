//! Follows the views of the registry, and sends requests to its replicas.

pub(crate) mod cache;
mod connector;
pub(crate) mod failed_attempt;
pub(crate) mod final_report;
mod replica;
pub(crate) mod replica_channel;
pub(crate) mod replicas;
pub(crate) mod subscriptions;
pub(crate) mod watch_stream;
pub(crate) mod watch_task;

pub use failed_attempt::Retry;
pub use replica_channel::ReplicaChannel;
pub use replicas::{ConnectionId, DEFAULT_ENDPOINT, DEFAULT_TIMEOUT, MESSAGE_BYTES_MAX, Replicas};
