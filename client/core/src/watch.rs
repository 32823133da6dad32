//! The watch protocol, which streams service views from the registry to a caller.
//!
//! A single stream carries all of a client's subscriptions. The replica sends a full view of each
//! service followed by deltas, and the client sends back acks and load reports. A revision is only
//! acked once every balancer for the service is using it.
//!
//! [`protocol`] holds the state of one stream. The views live in [`subscriptions`] and outlast the
//! stream, so routing continues while [`reconnect`] finds another replica.

pub mod backlog;
pub mod cluster_mismatch;
mod convert;
pub mod protocol;
pub mod received_view;
pub mod reconnect;
mod search;
pub mod subscriptions;
