//! Decides when to take a snapshot, and installs snapshots from the leader.

use std::time::Duration;

use raft::ProgressState;
use raft::eraftpb::SnapshotMetadata;

use super::*;

/// Size below which a snapshot is considered cheap. After a cheap snapshot, the number of new
/// entries alone triggers the next one, regardless of their size.
const SMALL_SNAPSHOT_BYTES_MAX: u64 = 1 << 20;

/// After a large snapshot, the log must grow to a quarter of that snapshot's size before the entry
/// count can trigger another.
///
/// This keeps write amplification at about 4x regardless of the number of instances, at the cost of
/// 25% more memory and restart time.
const LOG_SIZE_DIVISOR: u64 = 4;

/// Interval between periodic snapshots.
///
/// If a replica crashes and restarts as a newer release, it replays the entries since its last
/// snapshot, and the new release may apply them differently. Periodic snapshots limit that risk
/// even in a mostly idle cluster.
pub(super) const SNAPSHOT_TICKS: usize = ticks_in(Duration::from_secs(5 * 60));

impl Replica {
    /// Requests a last snapshot before shutdown. It's taken even if a follower is still receiving
    /// an older snapshot.
    pub(in crate::raft) fn request_final_snapshot(&mut self) {
        self.needs_final_snapshot = true;
    }

    /// Returns the state to snapshot, if a snapshot is due.
    pub fn due_snapshot(&self) -> Option<SnapshotJob> {
        let new_entries = self.applied().saturating_sub(self.snapshot_index());
        let last_bytes = self.snapshot_bytes();
        let has_grown_enough = last_bytes < SMALL_SNAPSHOT_BYTES_MAX
            || self.log_bytes_since_snapshot >= last_bytes / LOG_SIZE_DIVISOR;
        let has_enough_entries = new_entries >= self.snapshot_count && has_grown_enough;
        let is_periodic = self.ticks_to_snapshot == 0;
        let is_routine = has_enough_entries || is_periodic;
        let is_urgent = self.needs_final_snapshot
            || self.log_bytes_since_snapshot >= LOG_BYTES_MAX
            || self.node.store().needs_newer_snapshot();
        let is_due = is_urgent || (is_routine && !self.is_sending_snapshot());

        // A removed replica must not take a snapshot. The snapshot wouldn't list this replica as a
        // member, so `check_membership` would fail on restart, even though peers may still need
        // this replica's vote.
        if !is_due || new_entries == 0 || self.round.is_some() || self.is_removed() {
            return None;
        }

        Some(SnapshotJob {
            members: Arc::clone(&self.members),
            registry: self.registry.clone(),
            log_hash: self.log_hashes.latest(),
        })
    }

    /// Returns whether a follower is receiving a snapshot.
    ///
    /// Routine snapshots are postponed during a transfer, because the follower will need the
    /// entries that follow the snapshot it's receiving. If those entries were compacted, the
    /// follower would need another transfer and might never catch up.
    fn is_sending_snapshot(&self) -> bool {
        let mut followers = self.node.raft.prs().iter();
        self.role() == Role::Leader
            && followers.any(|(_, progress)| progress.state == ProgressState::Snapshot)
    }

    /// Returns the compaction to perform once `snapshot` is durable, or `None` if a newer snapshot
    /// has superseded it.
    pub fn compaction(
        &self,
        snapshot: SnapshotMetadata,
        snapshot_bytes: u64,
    ) -> Result<Option<Compaction>, FatalError> {
        let index = snapshot.index;
        if index <= self.snapshot_index() {
            return Ok(None);
        }

        let base = self
            .node
            .store()
            .compaction_point(index, self.trailing_entries, TRAILING_BYTES_MAX)
            .ok_or(FatalError::MissingEntry { index })?;
        Ok(Some(Compaction {
            snapshot,
            snapshot_bytes,
            base,
            hard_state: self.hard_state,
        }))
    }

    /// Applies a persisted compaction to the in-memory log.
    pub fn apply_compaction(&mut self, compaction: Compaction) {
        let index = compaction.snapshot.index;
        let log = self.node.mut_store();
        log.compact(
            compaction.snapshot,
            compaction.snapshot_bytes,
            compaction.base,
        );
        self.log_bytes_since_snapshot = log.bytes_after(index);
        self.ticks_to_snapshot = SNAPSHOT_TICKS;
        self.needs_final_snapshot = false;
    }

    /// Processes a snapshot message whose state was already decoded by `decode_snapshot_message`.
    /// Decoding a large snapshot here would block the Raft thread for seconds.
    pub fn step_snapshot(
        &mut self,
        disk_id: u64,
        message: Message,
        state: State,
    ) -> Result<(), StepError> {
        self.admit_sender(disk_id, &message)?;
        if self.compare_logs(&message)? == Verdict::Accept {
            self.received_snapshot = Some(state);
            self.step_raft(message);
        }
        Ok(())
    }

    pub(super) fn install(&mut self, snapshot: Snapshot) -> Result<(), FatalError> {
        let index = snapshot.get_metadata().index;
        // Reuse the state decoded on arrival, unless it belongs to a different snapshot.
        let is_same = |state: &State| state.registry.applied().index == index;
        let state = match self.received_snapshot.take().filter(is_same) {
            Some(state) => state,
            None => {
                read_snapshot(&snapshot).map_err(|source| FatalError::Snapshot { index, source })?
            }
        };

        self.registry = state.registry;
        self.log_hashes = LogHashes::after(snapshot.get_metadata());
        self.log_bytes_since_snapshot = 0;
        self.node.mut_store().install(snapshot);
        self.set_membership(state.membership);
        self.check_membership()
    }
}

/// Decodes the state in a leader's snapshot message.
pub(in crate::raft) fn decode_snapshot_message(message: &Message) -> Result<State, MessageError> {
    read_snapshot(message.get_snapshot()).map_err(|error| MessageError::Malformed {
        kind: "a snapshot",
        from: ReplicaId(message.from),
        rule: error.to_string(),
    })
}

/// Decodes a snapshot and checks that its membership matches its Raft configuration.
pub(super) fn read_snapshot(snapshot: &Snapshot) -> Result<State, EntryError> {
    let metadata = snapshot.get_metadata();
    if metadata.index == 0 {
        return Ok(State::default());
    }

    let state = decode_state(&snapshot.data)?;
    let roles = metadata.get_conf_state();
    let violation = conf_state_violation(roles).map(str::to_owned);
    match violation.or_else(|| state.membership.violation(roles)) {
        None => Ok(state),
        Some(reason) => Err(malformed("a snapshot", &reason)),
    }
}
