//! Detects conflicts between this replica's committed entries and a leader's log.
//!
//! Raft assumes that acknowledged writes are never lost. If a replica is started from an old copy
//! of its data directory, a leader can be missing committed entries without the `raft` crate
//! noticing. To catch this, leaders attach a log summary ([`LeaderLog`]) to their messages, and
//! receivers compare the summary with their own log.
//!
//! A mismatch doesn't reveal whether the majority agrees with the leader or with this replica. At
//! first, this replica just ignores the leader, which is always safe in Raft. If a majority does
//! the same, the leader steps down within two election timeouts. If the leader is still sending
//! after four timeouts, it must have a quorum without this replica, so this replica stops.

use raft::eraftpb::LeaderLog;

use super::*;

/// Number of election timeouts for which a replica ignores an active leader before stopping.
const STOP_AFTER_TIMEOUTS: usize = 4;

/// A mismatch is forgotten once the ignored leader has sent nothing for this many election timeouts
/// (one minute by default).
const FORGET_AFTER_TIMEOUTS: usize = 120;

/// A delayed message can make the leader's log look shorter than it is. A `ShortLog` mismatch is
/// therefore only reported after it has been seen in this many separate ticks.
const REPORT_AFTER_TICKS: usize = 3;

/// What to do with a message after comparing its sender's log with the local log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Pass the message to Raft.
    Accept,
    Ignore,
}

/// A leader and its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Leadership {
    leader: ReplicaId,
    term: u64,
}

impl Leadership {
    fn from_message(message: &Message) -> Self {
        Self {
            leader: ReplicaId(message.from),
            term: message.term,
        }
    }
}

/// Tracks which leaders' logs match or conflict with the local log.
#[derive(Debug)]
pub(super) struct Divergence {
    election_ticks: usize,
    /// The last leader whose message was accepted.
    accepted: Option<Leadership>,
    ignored: Option<IgnoredLeader>,
}

/// A leader whose messages are ignored.
#[derive(Debug)]
struct IgnoredLeader {
    leadership: Leadership,
    mismatch: LogMismatch,
    /// Number of ticks in which the leader sent a message. Other ticks don't count, because only a
    /// message shows that the leader still has a quorum.
    active_ticks: usize,
    /// Ticks since the leader's last message.
    idle_ticks: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogMismatch {
    /// The leader's entries differ from those committed on this replica. The conflict lasts for the
    /// rest of the leader's term.
    ConflictingEntries,
    /// The leader's log ends before the local commit index. A later message may show a longer log.
    ShortLog,
}

impl Divergence {
    pub(super) fn new(election_ticks: usize) -> Self {
        Self {
            election_ticks,
            accepted: None,
            ignored: None,
        }
    }

    pub(super) fn tick(&mut self) {
        if let Some(ignored) = &mut self.ignored {
            ignored.idle_ticks += 1;
        }
        let limit = FORGET_AFTER_TIMEOUTS * self.election_ticks;
        self.ignored.take_if(|ignored| ignored.idle_ticks > limit);
    }

    fn record_accepted(&mut self, leadership: Leadership) {
        self.accepted = Some(leadership);
        self.ignored
            .take_if(|ignored| ignored.leadership == leadership);
    }

    /// Records an ignored message and returns whether its sender has kept a quorum without this
    /// replica.
    fn record_ignored(&mut self, leadership: Leadership, mismatch: LogMismatch) -> bool {
        self.ignored
            .take_if(|ignored| ignored.leadership != leadership);
        let ignored = self.ignored.get_or_insert(IgnoredLeader {
            leadership,
            mismatch,
            active_ticks: 1,
            idle_ticks: 0,
        });

        ignored.mismatch = mismatch;
        // Count at most one message per tick, so that the counter measures time.
        if ignored.idle_ticks > 0 {
            ignored.active_ticks += 1;
        }
        ignored.idle_ticks = 0;
        ignored.active_ticks > STOP_AFTER_TIMEOUTS * self.election_ticks
    }

    fn has_conflicting_entries(&self, leadership: Leadership) -> bool {
        self.ignored.as_ref().is_some_and(|ignored| {
            ignored.leadership == leadership && ignored.mismatch == LogMismatch::ConflictingEntries
        })
    }
}

impl Replica {
    /// Returns the leader whose log recently conflicted with this replica's committed entries, if
    /// any.
    pub fn contradicted_by(&self) -> Option<ReplicaId> {
        let ignored = self.divergence.ignored.as_ref()?;
        let is_certain = ignored.mismatch == LogMismatch::ConflictingEntries
            || ignored.active_ticks >= REPORT_AFTER_TICKS;
        is_certain.then_some(ignored.leadership.leader)
    }

    /// Attaches a summary of this leader's log to outgoing appends, snapshots and heartbeats.
    pub(super) fn attach_leader_log(&self, messages: &mut [Message]) {
        for message in messages {
            // Pick an index that the receiver probably has, so that it can compare hashes. Only
            // applied entries are hashed.
            let index = match message.get_msg_type() {
                MessageType::MsgAppend | MessageType::MsgSnapshot => message.index,
                MessageType::MsgHeartbeat => message.commit,
                _ => continue,
            };
            let hash_index = index.min(self.applied());
            message.leader_log = Some(LeaderLog {
                last_index: self.last_index(),
                hash_index,
                hash: self.log_hashes.at(hash_index),
            });
        }
    }

    /// Compares the sender's log with the local log, and records any mismatch.
    ///
    /// # Errors
    ///
    /// Returns [`FatalError::Diverged`] if a conflicting leader has kept its quorum.
    pub(super) fn compare_logs(&mut self, message: &Message) -> Result<Verdict, FatalError> {
        // A leader from an earlier term can legitimately be missing committed entries, and Raft
        // rejects its messages anyway.
        let log = match message.leader_log {
            Some(log) if message.term >= self.term() => log,
            _ => return Ok(Verdict::Accept),
        };

        let leadership = Leadership::from_message(message);
        let Some(mismatch) = self.find_mismatch(message, log) else {
            self.divergence.record_accepted(leadership);
            self.local_progress.leader_index = log.last_index;
            return Ok(Verdict::Accept);
        };

        let reported_before = self.contradicted_by();
        let leader_kept_quorum = self.divergence.record_ignored(leadership, mismatch);
        if leader_kept_quorum {
            return Err(FatalError::Diverged {
                id: self.id(),
                commit: self.commit(),
                leader: ReplicaId(message.from),
            });
        }

        if let Some(leader) = self.contradicted_by()
            && reported_before != Some(leader)
        {
            tracing::error!(
                leader = leader.0,
                commit = self.commit(),
                "ignoring the leader because its log conflicts with this replica's committed \
                 entries"
            );
        }
        Ok(Verdict::Ignore)
    }

    fn find_mismatch(&self, message: &Message, log: LeaderLog) -> Option<LogMismatch> {
        let leadership = Leadership::from_message(message);
        let hashes = log.hash.zip(self.log_hashes.at(log.hash_index));
        let has_other_hash =
            hashes.is_some_and(|(leader_hash, local_hash)| leader_hash != local_hash);
        // Hashes are only kept for recent entries. To catch conflicts in older entries, also check
        // that both logs have the same term for the entry that an append follows.
        let follows_other_term = message.get_msg_type() == MessageType::MsgAppend
            && message.index <= self.applied()
            && self
                .node
                .store()
                .term_at(message.index)
                .is_some_and(|term| term != message.log_term);
        if has_other_hash
            || follows_other_term
            || self.divergence.has_conflicting_entries(leadership)
        {
            return Some(LogMismatch::ConflictingEntries);
        }

        // A leader's log must include every entry committed here, so a shorter log is a mismatch.
        // Skip this check once the leader has been accepted. From then on, a log that looks too
        // short only means that an old message arrived out of order.
        let is_new = self.divergence.accepted != Some(leadership);
        (is_new && log.last_index < self.commit()).then_some(LogMismatch::ShortLog)
    }
}
