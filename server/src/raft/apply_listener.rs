//! Callbacks for applied entries and role changes.

use trimtab_registry::event::Event;
use trimtab_registry::state::Registry;

use super::status::ConsensusStatus;

/// Observes changes to the state machine.
///
/// Callbacks run on the Raft thread and must not block. They run before a batch's proposals
/// complete, so their effects are visible by the time a proposer gets its result.
pub trait ApplyListener {
    /// Called with each batch's events, in log order. Not called for batches that produce no
    /// events.
    fn applied(&mut self, registry: &Registry, events: &[Event]);

    /// Called when the entire registry is replaced: on startup, after installing the leader's
    /// snapshot, or after recovering from a disk failure.
    fn restored(&mut self, registry: &Registry);

    /// Called when the role, term or leader changes, after all previously applied entries have been
    /// reported.
    fn role_changed(&mut self, status: &ConsensusStatus);
}
