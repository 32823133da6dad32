//! The data of a registry, and the commands, outcomes and events that describe its changes.

pub(crate) mod address;
pub(crate) mod answered_request;
pub mod cluster_changes;
pub mod command;
pub mod drain;
pub mod event;
pub mod group;
mod group_state;
pub mod history;
pub mod instance;
pub mod instances;
pub mod limits;
pub(crate) mod metadata;
pub mod name;
pub mod outcome;
pub mod policy;
pub mod printable;
pub mod rejection;
pub mod revision;
pub mod rollout;
pub mod route;
pub mod rule;
pub mod service;
pub mod state;
pub mod text;
pub(crate) mod validation_error;
pub mod view;
