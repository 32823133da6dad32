//! The latest view of each service, its deltas, and their encoding.

pub mod delta;
pub mod encode;
pub mod encoded_view;
pub mod fallback;
mod listeners;
pub mod notifier;
pub mod store;
