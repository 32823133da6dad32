//! The callers that are connected, their acks, and their calls in flight.

pub mod ack_collector;
pub mod callers_file;
pub mod cluster_acks;
pub mod connected;
pub mod lost_callers;
