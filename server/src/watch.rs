//! Views of services, the watchers that follow them, and their acks.

pub mod ack_collector;
pub mod acks;
pub mod callers_file;
pub(crate) mod canary_analysis;
pub mod cluster_acks;
pub(crate) mod convert;
pub mod delta;
pub mod encode;
pub mod encoded_view;
pub mod fallback;
mod long_work;
pub mod lost_callers;
pub mod notifier;
pub mod views;
