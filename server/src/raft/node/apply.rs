//! Turns Raft's `Ready` output into batches to persist and send, then applies committed entries.

use std::mem;

use super::*;
use crate::raft::ready::ReadIndex;

impl Replica {
    /// Returns the next batch, or `None` if there's no work or the previous batch hasn't been saved
    /// yet.
    pub fn next_batch(&mut self) -> Option<Batch> {
        let has_work = self.node.has_ready() || self.must_save_commit;
        if self.round.is_some() || !has_work {
            return None;
        }

        let mut ready = self.node.ready();
        if let Some(hard_state) = ready.hs() {
            self.hard_state = *hard_state;
        }
        let entries = ready.take_entries();
        let snapshot = (!ready.snapshot().is_empty()).then(|| ready.snapshot().clone());

        // Raft only requires a sync for new entries, snapshots, terms and votes. A commit index
        // that covers a membership change must also be durable.
        let commits_member_change =
            self.must_save_commit || self.commits_member_change(ready.committed_entries());
        let save = (ready.must_sync() || commits_member_change).then(|| Save {
            snapshot: snapshot.clone(),
            entries: entries.clone(),
            hard_state: self.hard_state,
        });
        if save.is_some() {
            self.saved_commit = self.hard_state.commit;
            self.must_save_commit = false;
        }

        let mut messages = ready.take_messages();
        let mut messages_after_save = ready.take_persisted_messages();
        self.attach_leader_log(&mut messages);
        self.attach_leader_log(&mut messages_after_save);
        if commits_member_change {
            // No replica may learn that the change committed until the commit index is on disk.
            // Defer all messages until after the save, starting with those held back from the last
            // round.
            let held_back = mem::take(&mut self.messages_awaiting_commit)
                .into_iter()
                .chain(messages.drain(..));
            messages_after_save.splice(0..0, held_back);
        }

        let batch = Batch {
            messages,
            save,
            messages_after_save,
        };
        self.round = Some(Round {
            ready,
            snapshot,
            entries,
        });
        Some(batch)
    }

    /// Returns whether a membership change has committed but the commit index on disk doesn't cover
    /// it yet.
    ///
    /// If so, the commit index must be persisted before any peer is told. A removed member may stop
    /// soon after it learns of its removal. If this replica then restarted with the old commit
    /// index, it would still need the stopped member's vote.
    fn commits_member_change(&self, committed: &[Entry]) -> bool {
        let not_saved = self.saved_commit + 1..=self.hard_state.commit;
        let is_leader = self.node.raft.state == StateRole::Leader;
        let is_change = |entry: &Entry| entry.get_entry_type() != EntryType::EntryNormal;
        // `committed` may be incomplete, because a leader can announce a commit index before Raft
        // has handed us all the entries up to that index. Check the pending membership change's
        // index as well.
        let commits_pending = is_leader && not_saved.contains(&self.node.raft.pending_conf_index);
        commits_pending
            || committed
                .iter()
                .any(|entry| is_change(entry) && not_saved.contains(&entry.index))
    }

    /// Marks the last batch as persisted and applies committed entries.
    ///
    /// # Errors
    ///
    /// Returns a fatal error if a committed entry or snapshot can't be applied.
    pub fn complete_batch(&mut self) -> Result<Effects, FatalError> {
        let mut effects = Effects::default();
        let Some(mut round) = self.round.take() else {
            return Ok(effects);
        };

        let mut last_applied = None;
        if let Some(snapshot) = round.snapshot {
            last_applied = Some(snapshot.get_metadata().index);
            self.install(snapshot)?;
            effects.restored = true;
            effects.members_changed = true;
        }
        // Free the decoded snapshot if Raft ignored it.
        self.received_snapshot = None;

        self.log_bytes_since_snapshot += round.entries.iter().map(entry_size).sum::<u64>();
        self.node.mut_store().append(round.entries);

        // Tell Raft that the entries are durable. On a leader this can commit more entries, which
        // Raft returns in `light` with the messages that announce them.
        let mut committed = round.ready.take_committed_entries();
        let reads = round.ready.take_read_states();
        let mut light = self.node.advance_append(round.ready);
        if let Some(commit) = light.commit_index() {
            self.hard_state.commit = commit;
        }

        effects.messages = light.take_messages();
        self.attach_leader_log(&mut effects.messages);
        committed.append(&mut light.take_committed_entries());
        if self.commits_member_change(&committed) {
            // Hold these messages until the next batch has persisted the commit index.
            self.must_save_commit = true;
            self.messages_awaiting_commit.append(&mut effects.messages);
        }

        for entry in committed {
            last_applied = Some(entry.index);
            self.log_hashes.push(&entry);
            self.apply(entry, &mut effects)?;
        }
        if let Some(index) = last_applied {
            self.node.advance_apply_to(index);
        }

        if self.is_removed() {
            self.step_down(&mut effects);
        }
        self.confirm_change(&mut effects);

        for read in reads {
            if let Some(read_id) = self.local_read_id(&read.request_ctx) {
                effects.reads.push(ReadIndex {
                    read_id,
                    index: read.index,
                });
            }
        }

        let role_state = RoleState {
            is_caught_up_leader: self.is_caught_up_leader(),
            ..role_state(&self.node)
        };
        effects.role_changed = mem::replace(&mut self.role_state, role_state) != role_state;
        Ok(effects)
    }

    fn apply(&mut self, entry: Entry, effects: &mut Effects) -> Result<(), FatalError> {
        let at = Position {
            index: entry.index,
            term: entry.term,
        };
        if entry.get_entry_type() != EntryType::EntryNormal {
            self.registry.skip(at);
            return self.apply_change(&entry, effects);
        }

        let command = entry_command(&entry).map_err(|source| FatalError::UnreadableEntry {
            index: entry.index,
            source,
        })?;
        // Empty entries (such as a new leader's first) and proposals from an earlier term only
        // advance the applied position.
        let Some(command) = command else {
            self.registry.skip(at);
            return Ok(());
        };

        let applied = self.registry.apply(at, &command);
        effects.events.extend(applied.events);
        if let Some(id) = ProposalId::from_bytes(&entry.context) {
            let _entered = id.span().entered();
            match &applied.outcome {
                Ok(_) => tracing::debug!(index = entry.index, "proposal applied"),
                Err(error) => tracing::debug!(index = entry.index, %error, "proposal rejected"),
            }
            effects.applied_proposals.push(AppliedProposal {
                id,
                index: entry.index,
                result: applied.outcome,
            });
        }
        Ok(())
    }
}
