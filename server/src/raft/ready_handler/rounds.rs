//! Runs a round: persists entries, sends messages and reports results.

use raft::eraftpb::Message;

use super::super::error::FatalError;
use super::super::status::Role;
use super::ReadyHandler;
use crate::raft::apply_listener::ApplyListener;
use crate::raft::ready::{AppliedChange, Effects, ReadIndex, Save};
use crate::raft::ready_handler::storage_failure::LogEnd;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::store::Round;
use crate::raft::traits::{ReplicaStorage, Transport};

impl<S: ReplicaStorage, O: ApplyListener, C: Transport> ReadyHandler<S, O, C> {
    /// Executes batches until the Raft node has no more work.
    pub(super) fn process_batches(&mut self) -> Result<(), FatalError> {
        if self.halted.is_some() {
            return Ok(());
        }

        loop {
            while let Some(batch) = self.replica.next_batch() {
                self.send(batch.messages);
                if let Some(save) = batch.save
                    && let Err(error) = self.save(save)
                {
                    return self.handle_storage_error(error);
                }

                self.send(batch.messages_after_save);
                let effects = self.replica.complete_batch()?;
                self.apply_effects(effects);
            }

            // Issuing a read creates more work for Raft, so loop until none are issued.
            if !self.request_reads() {
                return Ok(());
            }
        }
    }

    /// Issues pending reads once Raft can serve them, and returns whether any were issued.
    ///
    /// After startup or a stall, this also issues an internal read to detect when the replica has
    /// caught up.
    fn request_reads(&mut self) -> bool {
        let can_read = self.replica.can_read();
        let became_readable = can_read && !self.could_read;
        self.could_read = can_read;

        let mut reads = Vec::new();
        if can_read && (!self.caught_up || self.was_stalled) {
            reads.extend(self.reads.add_internal());
        }
        // Raft has just become able to serve reads, so issue every waiting read. Overwriting
        // `reads` is safe, because `unconfirmed` includes the internal read added above.
        if became_readable {
            reads = self.reads.unconfirmed();
        }

        for read in &reads {
            self.request_read(*read);
        }
        !reads.is_empty()
    }

    fn save(&mut self, save: Save) -> Result<(), StorageError> {
        if save.snapshot.is_some() {
            // Saving the leader's snapshot deletes older snapshot files, so a background task that
            // uses one of those files could fail. Abandon the task so that its error isn't mistaken
            // for a disk failure.
            self.snapshots.abandon();
        }

        let end = LogEnd::after(&save).unwrap_or(self.durable_end);
        // After a disk failure, `reopen` reports lost entries if the log ends before `durable_end`.
        // A failed write can leave the log ending at either its old or its new position, so record
        // the lower of the two until the write succeeds.
        self.durable_end = self.durable_end.min(end);
        self.parts.store.save(Round {
            installed: save.snapshot.as_ref(),
            entries: &save.entries,
            hard_state: &save.hard_state,
        })?;

        self.durable_hard_state = save.hard_state;
        self.durable_end = end;
        Ok(())
    }

    fn apply_effects(&mut self, effects: Effects) {
        self.send(effects.messages);

        // Publish the registry before completing proposals, so that proposers can read their own
        // writes. Entries replayed after a disk failure were already published, and their events
        // must not be reported twice.
        if self.is_replaying {
            self.publish_if_replayed();
        } else {
            self.published.send_replace(self.replica.registry().clone());
            let listener = &mut self.parts.listener;
            if effects.restored {
                listener.restored(self.replica.registry());
            }
            if !effects.events.is_empty() {
                listener.applied(self.replica.registry(), &effects.events);
            }
        }

        if effects.members_changed {
            self.on_members_changed();
        }

        for AppliedChange { id, index } in effects.completed_changes {
            self.proposals.complete_change(id, index);
        }
        let completions = effects
            .applied_proposals
            .into_iter()
            .filter_map(|proposal| self.proposals.complete(proposal))
            .collect();
        self.parts.transport.complete(completions);

        // Pending proposals may have been applied as part of the snapshot, but a snapshot doesn't
        // record their results. Report their outcome as unknown now, because `reject_outdated`
        // would claim that they had no effect.
        if effects.restored {
            self.proposals
                .fail("this replica caught up from a snapshot, which doesn't record the result");
        }
        let term = self.replica.registry().applied().term;
        self.proposals.reject_outdated(term);

        for ReadIndex { read_id, index } in effects.reads {
            self.reads.set_index(read_id, index);
        }
        self.complete_reads();

        if effects.role_changed {
            self.report_role();
        }
    }

    fn on_members_changed(&mut self) {
        self.parts.transport.set_members(self.replica.membership());

        let members = self.replica.members();
        tracing::info!(
            voters = ?members.roles.voters,
            learners = ?members.roles.learners,
            "membership changed"
        );
        if self.replica.is_removed() {
            tracing::warn!(
                "this replica was removed from the cluster and will stop once a majority \
                 confirms the removal"
            );
        }
    }

    /// Completes reads whose index has been applied. Completing the internal read means that this
    /// replica has caught up.
    fn complete_reads(&mut self) {
        let internal_read_done = self.reads.complete(self.replica.applied());
        if internal_read_done {
            self.was_stalled = false;
        }

        let has_caught_up = internal_read_done || self.replica.is_caught_up_leader();
        if has_caught_up && !self.caught_up {
            self.caught_up = true;
            tracing::info!(applied = self.replica.applied(), "caught up");
        }
    }

    pub(super) fn report_role(&mut self) {
        let status = self.status();
        // On becoming the leader, reset the transport so that it only sends to members. As a
        // follower, this replica may have been replying to a non-member that has a member's replica
        // ID but a different disk ID.
        if status.role == Role::Leader {
            self.parts.transport.set_members(self.replica.membership());
        }
        // This replica can't complete its pending membership changes unless it's the leader. The
        // next leader may still commit them, so report their outcome as unknown.
        if status.role != Role::Leader {
            self.proposals
                .fail_changes("this replica lost leadership before the change was committed");
        }

        // Log leader changes at info level, and intermediate election steps at debug level.
        if status.leader_id != self.leader_id {
            let term = status.term;
            let leader = status.leader_id.0;
            tracing::info!(term, leader, role = ?status.role, "leader changed");
        } else {
            tracing::debug!(term = status.term, role = ?status.role, "role changed");
        }
        self.leader_id = status.leader_id;
        self.parts.listener.role_changed(&status);
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            // Snapshot messages are deferred until a background task has read their data from disk.
            match message.snapshot {
                Some(_) => self.snapshots.queue_message(message),
                None => self.parts.transport.send(message),
            }
        }
    }
}
