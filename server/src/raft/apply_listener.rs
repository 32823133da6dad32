//! The callback for applied entries and changes of the role.

use trimtab_registry::event::Event;
use trimtab_registry::state::Registry;

use super::status::ConsensusStatus;

/// Callback invoked after each batch of entries is applied.
///
/// It runs on the Raft thread, before the proposals of the batch are answered. So it must not
/// block, and callers that got their result find its work done.
pub trait ApplyListener {
    /// Entries were applied. `events` are the changes of one round, in order. Not called for a
    /// round without changes.
    fn applied(&mut self, registry: &Registry, events: &[Event]);

    /// The whole registry was replaced: at the start, or by a snapshot from the leader.
    fn restored(&mut self, registry: &Registry);

    /// Role, term or leader changed. Everything that was applied before has been reported.
    fn role_changed(&mut self, status: &ConsensusStatus);
}
