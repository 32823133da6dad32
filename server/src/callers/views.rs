//! Publishes service views and fans them out to callers.
//!
//! The Raft thread publishes each new view to the `store`, which wakes subscribed streams in
//! batches through `listeners` and `notifier`. Each stream then reads the latest view, so slow
//! callers skip revisions instead of building up a queue. Views and deltas are encoded lazily and
//! only once (`encoded_view`), and all callers share the bytes.
//!
//! `fallback` computes effective weights for xDS and DNS callers.

pub mod delta;
pub mod encode;
pub mod encoded_view;
pub mod fallback;
mod listeners;
pub mod notifier;
pub mod store;
