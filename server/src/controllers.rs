//! Loops that act only on the leader. They change the registry by proposals.

pub(crate) mod cluster_version;
pub(crate) mod drain_expiry;
pub(crate) mod rollouts;
pub(crate) mod webhook;
