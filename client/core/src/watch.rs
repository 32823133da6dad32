//! The protocol with which a process watches the views of the services that it calls.

pub mod backlog;
mod convert;
pub mod other_registry;
pub mod protocol;
pub mod received_view;
pub mod reconnect;
mod search;
pub mod subscriptions;
