//! The state machine of the registry: services, groups, instances and routes.
//!
//! Only [`state::Registry::apply`] changes it. It takes a committed
//! [`command::Command`] with its log position, and returns an outcome or a
//! rejection, and events. There is no clock, no I/O and no randomness: replicas
//! that apply the same commands have equal registries.

mod apply;
pub mod encoding;
mod guards;
mod model;
pub mod plural;

pub use apply::rebase_revisions;
pub use encoding::snapshot;
pub use model::state::{address_index, cluster_version, rollouts};
pub use model::{
    cluster_changes, command, destination, drain, event, group, history, instance, instances,
    limits, name, notice, outcome, policy, printable, rejection, replica, revision, rollout, route,
    rule, service, source, state, text, timestamp, view,
};
