//! The connected callers, their acks and calls in flight, and lost callers.

pub mod ack_collector;
pub mod callers_file;
pub mod cluster_acks;
pub mod connected;
pub mod counts;
pub mod eureka;
pub mod lost_callers;
pub mod poller;
pub mod program;
pub mod wait_after_loss;
