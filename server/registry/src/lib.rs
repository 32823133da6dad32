//! The registry's replicated state machine: services, groups, instances and routes.
//!
//! Each replica passes committed [`command::Command`]s to [`state::Registry::apply`] in log order.
//! A command either produces an [`outcome::Outcome`] for the client and [`event::Event`]s for the
//! rest of the server, or fails with a [`rejection::Rejection`]. Callers see the resulting state as
//! one [`view::ServiceView`] per service.
//!
//! The state machine must be deterministic so that replicas don't diverge. It performs no I/O, uses
//! no randomness and takes all timestamps from commands. A change to how an existing command is
//! applied must be gated on the [`cluster_version`].

mod apply;
pub mod encoding;
mod guards;
mod model;
pub mod plural;

pub use apply::rebase_revisions;
pub use encoding::snapshot;
pub use model::state::{address_index, cluster_version, rollouts};
pub use model::{
    cluster_changes, command, deploy, destination, drain, event, group, history, instance,
    instances, limits, name, notice, outcome, policy, printable, rejection, replica, revision,
    rollout, route, rule, service, source, state, text, timestamp, view,
};
