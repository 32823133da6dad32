//! One round: saves entries, sends messages, reports results.

use raft::eraftpb::Message;

use super::super::error::FatalError;
use super::super::status::Role;
use super::ReadyHandler;
use crate::raft::apply_listener::ApplyListener;
use crate::raft::ready::{Effects, Save};
use crate::raft::ready_handler::storage_failure::LogEnd;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::store::Round;
use crate::raft::traits::{ReplicaStorage, Transport};

impl<S: ReplicaStorage, O: ApplyListener, C: Transport> ReadyHandler<S, O, C> {
    /// Executes batches until the Raft node has no more work.
    pub(super) fn work(&mut self) -> Result<(), FatalError> {
        if self.halted.is_some() {
            return Ok(());
        }

        loop {
            while let Some(batch) = self.replica.next_batch() {
                self.send(batch.messages);
                if let Some(save) = batch.save
                    && let Err(error) = self.save(save)
                {
                    return self.store_failed(&error);
                }

                self.send(batch.messages_after_save);
                let effects = self.replica.saved()?;
                self.apply_effects(effects);
            }

            // A requested read gives Raft new work, which needs another batch.
            if !self.request_reads() {
                return Ok(());
            }
        }
    }

    /// Requests pending reads when reads become possible. After a start or a stall it also requests
    /// a read for the replica itself, until it is known that the replica has caught up. Returns
    /// whether it requested any.
    fn request_reads(&mut self) -> bool {
        let can_read = self.replica.can_read();
        let became_readable = can_read && !self.could_read;
        self.could_read = can_read;

        let mut reads = Vec::new();
        if can_read && (!self.caught_up || self.was_stalled) {
            reads.extend(self.reads.add_internal());
        }
        // The unanswered reads include the replica's own, so replacing the list loses nothing.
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
            // Saving the leader's snapshot removes the older snapshot files. A task that uses one
            // of them could fail, and its error would be mistaken for a failure of the disk.
            self.snapshots.abandon();
        }

        let end = LogEnd::after(&save).unwrap_or(self.durable_end);
        // A write that fails may still have replaced the end of the log. So until the write
        // succeeds, only the lower of the two ends is certain. With the higher one, `reopen` could
        // report a loss of entries that did not happen.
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

        // The registry is published before any caller is answered, so that a caller reads its own
        // write. After a disk failure the replica applies entries again that readers have seen
        // already. Their events must not be reported twice.
        if self.is_behind {
            self.catch_up();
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

        for (id, index) in effects.changed {
            self.proposals.complete_change(id, index);
        }
        let completions = effects
            .applied_proposals
            .into_iter()
            .filter_map(|decision| self.proposals.complete(decision))
            .collect();
        self.parts.transport.complete(completions);

        // A snapshot may contain pending proposals without showing their results. They must fail as
        // unknown before `reject_outdated` tells their callers that they had no effect.
        if effects.restored {
            self.proposals.fail(
                "the leader sent a snapshot, which does not contain the result of the change",
            );
        }
        let term = self.replica.registry().applied().term;
        self.proposals.reject_outdated(term);

        for (read, index) in effects.reads {
            self.reads.set_index(read, index);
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
            "members changed"
        );
        if self.replica.is_removed() {
            tracing::warn!(
                "this replica was removed; it stops when a majority of the others know that"
            );
        }
    }

    /// Answers the reads whose index is applied. The replica's own read shows that it has caught
    /// up.
    fn complete_reads(&mut self) {
        let internal_read_done = self.reads.complete(self.replica.applied());
        if internal_read_done {
            self.was_stalled = false;
        }

        let catches_up = internal_read_done || self.replica.is_caught_up_leader();
        if catches_up && !self.caught_up {
            self.caught_up = true;
            tracing::info!(applied = self.replica.applied(), "caught up");
        }
    }

    pub(super) fn report_role(&mut self) {
        let status = self.status();
        // A follower may answer a sender that uses the id of a member with another disk. A leader
        // must send only to the members, so the transport is told to forget such senders.
        if status.role == Role::Leader {
            self.parts.transport.set_members(self.replica.membership());
        }
        // Only a leader completes a change of members. The next leader may still commit a pending
        // one, so its callers are told that the result is unknown.
        if status.role != Role::Leader {
            self.proposals
                .fail_changes("this replica lost the leadership before the change was committed");
        }

        // A change of the leader is logged at the info level, the other steps of an election at the
        // debug level.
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
            // A snapshot message has no data yet. It is sent when a task has read the file.
            match message.snapshot {
                Some(_) => self.snapshots.send(message),
                None => self.parts.transport.send(message),
            }
        }
    }
}
