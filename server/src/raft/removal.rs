//! When a removed replica may stop: after a majority of the voters know of the removal.
//!
//! A change of members takes effect where it is applied. A replica that has not applied it still
//! asks the removed one for its vote. The removed replica must not stop too early. If then the few
//! replicas that know of the change failed, the others could not elect a leader any more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trimtab_registry::replica::ReplicaId;

/// How long a removed replica waits for voters that do not answer, after the first one has
/// confirmed the removal. They may be gone for good.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The answer of a replica whose log has the removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemovalNotice {
    /// The replica that answered.
    pub from: ReplicaId,
    /// The index of the last entry that the answering replica has applied.
    pub applied: u64,
    /// The voters after that entry, with their addresses.
    pub voters: BTreeMap<ReplicaId, String>,
}

/// The confirmations that a removed replica got. Times count from any fixed moment.
#[derive(Debug, Default)]
pub struct RemovalConfirmations {
    confirmed_by: BTreeSet<ReplicaId>,
    /// The newest known voters, with their addresses.
    voters: BTreeMap<ReplicaId, String>,
    /// The index of the log at which `voters` were known.
    voters_index: u64,
    /// The time of the first confirmation.
    since: Option<Duration>,
}

impl RemovalConfirmations {
    /// Replicas to ask, besides the members that this replica knows.
    pub fn voters(&self) -> &BTreeMap<ReplicaId, String> {
        &self.voters
    }

    pub fn add(&mut self, notice: RemovalNotice, now: Duration) {
        self.since.get_or_insert(now);
        self.confirmed_by.insert(notice.from);
        if notice.applied >= self.voters_index {
            self.voters_index = notice.applied;
            self.voters = notice.voters;
        }
    }

    pub fn may_stop(&self, now: Duration) -> bool {
        let Some(since) = self.since else {
            return false;
        };

        let confirmed = self
            .voters
            .keys()
            .filter(|voter| self.confirmed_by.contains(voter))
            .count();
        let is_known = confirmed > self.voters.len() / 2;
        is_known || now.saturating_sub(since) >= WAIT_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notice(from: u64, applied: u64, voters: &[u64]) -> RemovalNotice {
        let voters = voters
            .iter()
            .map(|id| (ReplicaId(*id), format!("replica-{id}:1")));
        RemovalNotice {
            from: ReplicaId(from),
            applied,
            voters: voters.collect(),
        }
    }

    #[test]
    fn removed_replica_stays_until_a_majority_of_current_voters_knows() {
        let mut removal = RemovalConfirmations::default();
        assert!(!removal.may_stop(WAIT_MAX * 2), "no confirmation");
        removal.add(notice(1, 10, &[1, 2, 3]), Duration::ZERO);
        assert!(!removal.may_stop(Duration::ZERO));
        // The voters have changed since, so the older answer does not count any more.
        removal.add(notice(4, 20, &[4, 5]), Duration::ZERO);
        removal.add(notice(2, 10, &[1, 2, 3]), Duration::ZERO);
        assert!(!removal.may_stop(Duration::ZERO));
        assert_eq!(removal.voters().len(), 2);
        removal.add(notice(5, 20, &[4, 5]), Duration::ZERO);
        assert!(removal.may_stop(Duration::ZERO));
    }

    #[test]
    fn removed_replica_stops_after_a_limit_without_a_majority() {
        let mut removal = RemovalConfirmations::default();
        let started = Duration::from_secs(7);
        removal.add(notice(1, 10, &[1, 2]), started);
        assert!(!removal.may_stop(started + WAIT_MAX - Duration::from_millis(1)));
        assert!(removal.may_stop(started + WAIT_MAX));
    }
}
