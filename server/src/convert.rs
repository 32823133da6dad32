//! Conversions between protobuf messages and domain types.
//!
//! Requests are validated and their defaults filled in here, before they become commands in the
//! log. Validation errors identify the offending field.

mod duration;
mod frame;
mod instance;
mod policy;
mod rollout;
mod route;
mod rule;
mod source;

pub(crate) use duration::duration;
pub(crate) use frame::{FRAME_HEADER_BYTES, frame, frame_with};
pub(crate) use instance::{
    instance, lease_key, lease_ref, new_service, register, set_status, status,
};
pub(crate) use rollout::{rollout_plan, rollout_state, start_rollout, update_rollout};
pub(crate) use route::{
    adjust, change, cluster_change, drained, forget, group_state, known_route, rollback, route,
    shift, teardown, timestamp,
};
pub(crate) use source::{allow_source, origin, remove_source, reported_service, synced_instance};
