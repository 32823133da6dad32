//! Decides when a removed replica can stop.
//!
//! Each replica only starts using a new membership once it has applied the change. Lagging replicas
//! therefore still depend on the removed replica's vote, so the removed replica keeps running until
//! a majority of voters confirm the removal. If it stopped sooner and the few up-to-date replicas
//! then failed, the lagging replicas couldn't elect a leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trimtab_registry::replica::ReplicaId;

/// How long to wait for a majority after the first confirmation. The wait is bounded because
/// unresponsive voters may never return.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(60);

/// A peer's confirmation that it has applied the removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemovalNotice {
    /// The confirming peer.
    pub from: ReplicaId,
    /// The peer's applied index.
    pub applied: u64,
    /// The voters and their addresses as of that index.
    pub voters: BTreeMap<ReplicaId, String>,
}

/// The confirmations that a removed replica has collected. Times are relative to an arbitrary fixed
/// origin.
#[derive(Debug, Default)]
pub struct RemovalConfirmations {
    confirmed_by: BTreeSet<ReplicaId>,
    /// The most recently reported voters and their addresses.
    voters: BTreeMap<ReplicaId, String>,
    /// The applied index at which `voters` was reported.
    voters_index: u64,
    /// The time of the first confirmation.
    first_confirmed_at: Option<Duration>,
}

impl RemovalConfirmations {
    /// Returns the voters to poll in addition to the locally known members.
    pub fn voters(&self) -> &BTreeMap<ReplicaId, String> {
        &self.voters
    }

    pub fn record(&mut self, notice: RemovalNotice, now: Duration) {
        self.first_confirmed_at.get_or_insert(now);
        self.confirmed_by.insert(notice.from);
        if notice.applied >= self.voters_index {
            self.voters_index = notice.applied;
            self.voters = notice.voters;
        }
    }

    /// Returns whether a majority of voters have confirmed the removal, or the wait has timed out.
    pub fn may_stop(&self, now: Duration) -> bool {
        let Some(first_confirmed_at) = self.first_confirmed_at else {
            return false;
        };

        let confirmed = self
            .voters
            .keys()
            .filter(|voter| self.confirmed_by.contains(voter))
            .count();
        let has_majority = confirmed > self.voters.len() / 2;
        has_majority || now.saturating_sub(first_confirmed_at) >= CONFIRMATION_TIMEOUT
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
        assert!(
            !removal.may_stop(CONFIRMATION_TIMEOUT * 2),
            "no confirmation"
        );
        removal.record(notice(1, 10, &[1, 2, 3]), Duration::ZERO);
        assert!(!removal.may_stop(Duration::ZERO));
        // The voter set has changed, so confirmations from former voters no longer count.
        removal.record(notice(4, 20, &[4, 5]), Duration::ZERO);
        removal.record(notice(2, 10, &[1, 2, 3]), Duration::ZERO);
        assert!(!removal.may_stop(Duration::ZERO));
        assert_eq!(removal.voters().len(), 2);
        removal.record(notice(5, 20, &[4, 5]), Duration::ZERO);
        assert!(removal.may_stop(Duration::ZERO));
    }

    #[test]
    fn removed_replica_stops_after_a_timeout_without_a_majority() {
        let mut removal = RemovalConfirmations::default();
        let started = Duration::from_secs(7);
        removal.record(notice(1, 10, &[1, 2]), started);
        assert!(!removal.may_stop(started + CONFIRMATION_TIMEOUT - Duration::from_millis(1)));
        assert!(removal.may_stop(started + CONFIRMATION_TIMEOUT));
    }
}
