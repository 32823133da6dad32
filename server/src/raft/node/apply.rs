//! One round of the Raft node: what to save, what to send before and after it, what to apply.

use std::mem;

use super::*;

impl Replica {
    /// The work of the next round. `None` if there is none, or the last batch was not saved yet.
    pub fn next_batch(&mut self) -> Option<Batch> {
        let has_work = self.node.has_ready() || self.owes_commit;
        if self.round.is_some() || !has_work {
            return None;
        }

        let mut ready = self.node.ready();
        if let Some(hard_state) = ready.hs() {
            self.hard_state = *hard_state;
        }
        let entries = ready.take_entries();
        let snapshot = (!ready.snapshot().is_empty()).then(|| ready.snapshot().clone());

        let commits_member_change =
            self.owes_commit || self.commits_member_change(ready.committed_entries());
        let save = (ready.must_sync() || commits_member_change).then(|| Save {
            snapshot: snapshot.clone(),
            entries: entries.clone(),
            hard_state: self.hard_state,
        });
        if save.is_some() {
            self.saved_commit = self.hard_state.commit;
            self.owes_commit = false;
        }

        let mut messages = ready.take_messages();
        let mut messages_after_save = ready.take_persisted_messages();
        self.describe_log(&mut messages);
        self.describe_log(&mut messages_after_save);
        if commits_member_change {
            // No replica may learn of the change before its commit index is on this disk.
            let first = mem::take(&mut self.messages_awaiting_commit)
                .into_iter()
                .chain(messages.drain(..));
            messages_after_save.splice(0..0, first);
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

    /// Whether a change of members is committed and its commit index is not on disk yet. A member
    /// that it removes may stop soon after it learns of the change. If this replica forgot the
    /// change by then, it would ask that member for its vote.
    fn commits_member_change(&self, committed: &[Entry]) -> bool {
        let not_saved = self.saved_commit + 1..=self.hard_state.commit;
        let leads = self.node.raft.state == StateRole::Leader;
        let is_change = |entry: &Entry| entry.get_entry_type() != EntryType::EntryNormal;
        let commits_pending = leads && not_saved.contains(&self.node.raft.pending_conf_index);
        commits_pending
            || committed
                .iter()
                .any(|entry| is_change(entry) && not_saved.contains(&entry.index))
    }

    /// Continues after the last batch was made durable, and applies committed entries.
    ///
    /// # Errors
    ///
    /// When a committed entry or snapshot cannot be applied. The replica must stop for good.
    pub fn saved(&mut self) -> Result<Effects, FatalError> {
        let mut effects = Effects::default();
        let Some(mut round) = self.round.take() else {
            return Ok(effects);
        };

        let mut applied = None;
        if let Some(snapshot) = round.snapshot {
            applied = Some(snapshot.get_metadata().index);
            self.install(snapshot)?;
            effects.restored = true;
            effects.members_changed = true;
        }
        self.received = None;

        self.log_bytes_since_snapshot += round.entries.iter().map(size_of).sum::<u64>();
        self.node.mut_store().append(round.entries);

        let mut committed = round.ready.take_committed_entries();
        let reads = round.ready.take_read_states();
        let mut light = self.node.advance_append(round.ready);
        if let Some(commit) = light.commit_index() {
            self.hard_state.commit = commit;
        }

        effects.messages = light.take_messages();
        self.describe_log(&mut effects.messages);
        committed.append(&mut light.take_committed_entries());
        if self.commits_member_change(&committed) {
            // The messages wait for the next batch, which writes the commit index.
            self.owes_commit = true;
            self.messages_awaiting_commit.append(&mut effects.messages);
        }

        for entry in committed {
            applied = Some(entry.index);
            self.log_hashes.push(&entry);
            self.apply(entry, &mut effects)?;
        }
        if let Some(applied) = applied {
            self.node.advance_apply_to(applied);
        }

        if self.is_removed() {
            self.step_down(&mut effects);
        }
        self.confirm_change(&mut effects);

        effects.reads = reads
            .into_iter()
            .filter_map(|read| {
                let id = self.own_read(&read.request_ctx)?;
                Some((id, read.index))
            })
            .collect();

        let role_state = RoleState {
            leads_up_to_date: self.leads_up_to_date(),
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

        let command = command_of(&entry).map_err(|source| FatalError::UnreadableEntry {
            index: entry.index,
            source,
        })?;
        // The first entry of a new leader has no command.
        let Some(command) = command else {
            self.registry.skip(at);
            return Ok(());
        };

        let applied = self.registry.apply(at, &command);
        effects.events.extend(applied.events);
        if let Some(id) = ProposalId::from_bytes(&entry.context) {
            effects.decided.push(AppliedProposal {
                id,
                index: entry.index,
                result: applied.outcome,
            });
        }
        Ok(())
    }
}
