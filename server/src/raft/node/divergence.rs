//! Detects that the committed entries of this replica contradict the log of a leader.
//!
//! Raft assumes that disks keep what they acknowledged. After a start from an old copy of a data
//! directory, a leader may lack committed entries. The `raft` crate does not notice that. So each
//! message of a leader describes its log ([`LeaderLog`]), and the receiver compares that with its
//! own.
//!
//! A difference does not show which of the two has the majority. So the receiver first only ignores
//! that leader, which is always safe in Raft. A leader that the majority ignores steps down within
//! two election timeouts. If the leader keeps sending for twice that time, it has a quorum without
//! this replica, and this replica stops.

use raft::eraftpb::LeaderLog;

use super::*;

/// A replica stops after it has ignored one leader for this number of election timeouts.
const STOP_AFTER_TIMEOUTS: usize = 4;

/// A difference is forgotten after this number of election timeouts without a message of that
/// leader: a minute.
const FORGET_AFTER_TIMEOUTS: usize = 120;

/// A log that is too short is reported after messages in this number of ticks. One message may just
/// be late.
const REPORT_AFTER_TICKS: usize = 3;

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

/// The results of comparing this log with those of leaders.
#[derive(Debug)]
pub(super) struct Divergence {
    election_ticks: usize,
    /// The last leader from which a message was accepted.
    accepted: Option<Leadership>,
    ignored: Option<IgnoredLeader>,
}

/// A leader whose messages are ignored.
#[derive(Debug)]
struct IgnoredLeader {
    leadership: Leadership,
    mismatch: LogMismatch,
    /// The number of ticks in which the leader sent messages. Time without messages says nothing
    /// about its quorum.
    active_ticks: usize,
    /// Ticks since the leader's last message.
    idle_ticks: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogMismatch {
    /// The leader has other entries than those that are committed here. This holds for its whole
    /// term.
    ConflictingEntries,
    /// The leader's log ends before the entries that are committed here. Its next message may show
    /// more.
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

    fn accept(&mut self, leadership: Leadership) {
        self.accepted = Some(leadership);
        self.ignored
            .take_if(|ignored| ignored.leadership == leadership);
    }

    /// Records an ignored message. Returns whether its sender has kept a quorum without this
    /// replica.
    fn ignore(&mut self, leadership: Leadership, mismatch: LogMismatch) -> bool {
        self.ignored
            .take_if(|ignored| ignored.leadership != leadership);
        let ignored = self.ignored.get_or_insert(IgnoredLeader {
            leadership,
            mismatch,
            active_ticks: 1,
            idle_ticks: 0,
        });

        ignored.mismatch = mismatch;
        // Only the first message of a tick counts, so that the count measures time.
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
    /// The leader whose log contradicted the committed entries of this replica within the last
    /// minute.
    pub fn contradicted_by(&self) -> Option<ReplicaId> {
        let ignored = self.divergence.ignored.as_ref()?;
        let is_certain = ignored.mismatch == LogMismatch::ConflictingEntries
            || ignored.active_ticks >= REPORT_AFTER_TICKS;
        is_certain.then_some(ignored.leadership.leader)
    }

    /// Adds the description of this log to the messages that this replica sends as a leader.
    pub(super) fn attach_leader_log(&self, messages: &mut [Message]) {
        for message in messages {
            // The hash must end at an entry that the receiver probably has, or the receiver cannot
            // compare it. Hashes exist only for applied entries.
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

    /// Compares the log of a message's sender with this one. Returns whether Raft may take the
    /// message.
    ///
    /// # Errors
    ///
    /// When this replica must stop.
    pub(super) fn compare_logs(&mut self, message: &Message) -> Result<bool, FatalError> {
        // A leader of an earlier term may lack committed entries. Raft refuses its messages.
        let log = match message.leader_log {
            Some(log) if message.term >= self.term() => log,
            _ => return Ok(true),
        };

        let leadership = Leadership::from_message(message);
        let Some(mismatch) = self.mismatch(message, log) else {
            self.divergence.accept(leadership);
            self.local_progress.leader_index = log.last_index;
            return Ok(true);
        };

        let reported_before = self.contradicted_by();
        if self.divergence.ignore(leadership, mismatch) {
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
                "the leader's log contradicts the committed entries of this replica; it ignores that leader"
            );
        }
        Ok(false)
    }

    fn mismatch(&self, message: &Message, log: LeaderLog) -> Option<LogMismatch> {
        let leadership = Leadership::from_message(message);
        let hashes = log.hash.zip(self.log_hashes.at(log.hash_index));
        let has_other_hash =
            hashes.is_some_and(|(leader_hash, local_hash)| leader_hash != local_hash);
        // Only the hashes of recent entries are kept, but the log may still have the term of an
        // older one. So the term of the entry that an append follows is compared too.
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

        // After the first accepted message, a short log only means that the message was overtaken.
        let is_new = self.divergence.accepted != Some(leadership);
        (is_new && log.last_index < self.commit()).then_some(LogMismatch::ShortLog)
    }
}
