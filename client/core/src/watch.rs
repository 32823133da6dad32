//! The protocol with which a process watches the views of the services that it calls.

pub mod backlog;
pub mod cluster_mismatch;
mod convert;
pub mod protocol;
pub mod received_view;
pub mod reconnect;
mod search;
pub mod subscriptions;
