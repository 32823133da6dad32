//! Decides when to reconnect a watch stream, and which replicas are acceptable.

use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

use crate::backoff::Backoff;
use crate::watch::cluster_mismatch::{CALLER_SEARCH_TIMEOUT, MismatchTracker};
use crate::watch::protocol::{AcceptedReplicas, DisconnectReason};
use crate::watch::search::min_search_time;

/// Bounds on the reconnect backoff. The minimum spreads out clients' reconnects after a replica
/// fails, and the maximum limits how long they take to notice that the registry is back.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Maximum reconnect delay after a replica announces that it's shutting down.
///
/// The replica can ask its clients to spread their reconnects over a period. Clients cap that
/// period because they get no updates while they wait.
const GOING_AWAY_MAX: Duration = Duration::from_secs(5);

/// Reconnection state that persists across watch streams.
#[derive(Debug)]
pub struct Reconnect {
    endpoint_count: usize,
    backoff: Backoff,
    /// How many replicas in a row had no leader. Once every replica has been tried, quorum is
    /// presumed lost, and the client accepts possibly stale views.
    leaderless_count: usize,
    /// When the current search for a leader started.
    search_started_at: Option<Instant>,
    mismatches: MismatchTracker,
}

/// The end of a watch stream, or a failure to establish one.
#[derive(Debug, Clone, Copy)]
pub struct Disconnect<'a> {
    /// The replica's position in the list of endpoints.
    pub position: usize,
    /// When the stream ended.
    pub at: Instant,
    /// Why the stream ended.
    pub reason: &'a DisconnectReason,
    /// Whether the stream was established before it ended.
    pub was_established: bool,
}

impl Reconnect {
    /// Creates the state for the given number of configured endpoints.
    pub fn new(endpoint_count: usize) -> Self {
        Self {
            endpoint_count,
            backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
            leaderless_count: 0,
            search_started_at: None,
            mismatches: MismatchTracker::new(endpoint_count, CALLER_SEARCH_TIMEOUT),
        }
    }

    /// Returns which replicas the next stream may use.
    pub fn accepted(&self, now: Instant) -> AcceptedReplicas {
        let elapsed = now.saturating_duration_since(self.search_started_at.unwrap_or(now));
        let has_tried_all_others = self.leaderless_count + 1 >= self.endpoint_count;
        AcceptedReplicas {
            stale: has_tried_all_others && elapsed >= min_search_time(self.endpoint_count),
            other_cluster: self.mismatches.can_switch(now),
        }
    }

    /// Records a disconnect and returns the delay before trying the next replica.
    ///
    /// Returns `None` if the stream closed because it was idle, in which case the same replica
    /// should be reused later.
    pub fn on_disconnect(
        &mut self,
        disconnect: Disconnect<'_>,
        rng: &mut impl Rng,
    ) -> Option<Duration> {
        let Disconnect {
            position,
            at: now,
            reason,
            was_established,
        } = disconnect;

        self.leaderless_count = match reason {
            DisconnectReason::Stale => self.leaderless_count + 1,
            DisconnectReason::LostLeader => 1,
            // While we're searching for a replica with a leader, count an unusable replica as
            // leaderless. Neither kind of replica can offer a newer view.
            DisconnectReason::Broken(_) | DisconnectReason::ClusterMismatch if !was_established => {
                match self.leaderless_count {
                    0 => 0,
                    count => count + 1,
                }
            }
            DisconnectReason::Broken(_)
            | DisconnectReason::ClusterMismatch
            | DisconnectReason::Idle
            | DisconnectReason::GoingAway(_)
            | DisconnectReason::MaxAge => 0,
        };
        self.search_started_at = match self.leaderless_count {
            0 => None,
            1 => Some(now),
            _ => self.search_started_at,
        };

        match reason {
            DisconnectReason::ClusterMismatch => self.mismatches.record_mismatch(position, now),
            _ if was_established => self.mismatches.record_match(),
            _ => self.mismatches.record_unreachable(position),
        }

        if matches!(reason, DisconnectReason::Idle) {
            return None;
        }
        if was_established || matches!(reason, DisconnectReason::ClusterMismatch) {
            self.backoff.reset();
        }

        if let DisconnectReason::GoingAway(Some(within)) = reason {
            let within = (*within).min(GOING_AWAY_MAX);
            return Some(within.mul_f64(rng.random_range(0.0..=1.0)));
        }
        Some(self.backoff.next(rng))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    fn stream_ended(reason: &DisconnectReason, at: Instant) -> Disconnect<'_> {
        Disconnect {
            position: 0,
            at,
            reason,
            was_established: true,
        }
    }

    fn connect_failed(reason: &DisconnectReason, at: Instant) -> Disconnect<'_> {
        Disconnect {
            was_established: false,
            ..stream_ended(reason, at)
        }
    }

    #[test]
    fn replica_without_leader_is_accepted_if_no_other_has_one() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut reconnect = Reconnect::new(3);
        assert!(!reconnect.accepted(Instant::now()).stale);
        reconnect.on_disconnect(
            stream_ended(&DisconnectReason::Stale, Instant::now()),
            &mut rng,
        );
        assert!(!reconnect.accepted(Instant::now()).stale);
        let unreachable = DisconnectReason::Broken("refused".to_owned());
        reconnect.on_disconnect(connect_failed(&unreachable, Instant::now()), &mut rng);
        assert!(reconnect.accepted(Instant::now()).stale);
        reconnect.on_disconnect(
            stream_ended(&DisconnectReason::GoingAway(None), Instant::now()),
            &mut rng,
        );
        assert!(!reconnect.accepted(Instant::now()).stale);
    }

    #[test]
    fn single_endpoint_is_searched_for_a_leader_each_time_one_is_lost() {
        let mut rng = SmallRng::seed_from_u64(4);
        let mut reconnect = Reconnect::new(1);
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        assert!(!reconnect.accepted(start).stale);
        for lost in [start, start + 60 * second] {
            reconnect.on_disconnect(stream_ended(&DisconnectReason::LostLeader, lost), &mut rng);
            let soon = lost + second / 2;
            reconnect.on_disconnect(stream_ended(&DisconnectReason::Stale, soon), &mut rng);
            assert!(!reconnect.accepted(soon).stale);
            assert!(reconnect.accepted(lost + second).stale);
        }
    }

    #[test]
    fn reconnects_are_spread_over_the_going_away_window() {
        let mut rng = SmallRng::seed_from_u64(2);
        let mut reconnect = Reconnect::new(3);
        let mut waits = |within| {
            let ended = DisconnectReason::GoingAway(Some(Duration::from_millis(within)));
            let waits = (0..1_000).filter_map(|_| {
                reconnect.on_disconnect(stream_ended(&ended, Instant::now()), &mut rng)
            });
            let waits: Vec<u128> = waits.map(|wait| wait.as_millis()).collect();
            (waits.iter().min().copied(), waits.iter().max().copied())
        };
        let (soonest, latest) = waits(3_000);
        assert!(soonest < Some(100) && latest > Some(2_900) && latest <= Some(3_000));
        let (_, latest) = waits(1_000_000);
        assert!(latest <= Some(5_000), "{latest:?}");
    }

    #[test]
    fn reconnects_are_jittered_after_a_replica_fails() {
        let mut rng = SmallRng::seed_from_u64(3);
        let broken = DisconnectReason::Broken("reset".to_owned());
        let mut waits: Vec<u128> = (0..1_000)
            .filter_map(|_| {
                Reconnect::new(3).on_disconnect(stream_ended(&broken, Instant::now()), &mut rng)
            })
            .map(|wait| wait.as_millis())
            .collect();
        waits.sort_unstable();
        assert!(waits[0] >= 50 && waits[999] <= 100);
        assert!(waits[900] - waits[100] > 30, "too little jitter");
        // The backoff grows while no replica responds.
        let mut reconnect = Reconnect::new(3);
        let late: Vec<Duration> = (0..20)
            .filter_map(|_| {
                reconnect.on_disconnect(connect_failed(&broken, Instant::now()), &mut rng)
            })
            .collect();
        assert!(late[19] >= BACKOFF_MAX / 2 && late[19] <= BACKOFF_MAX);
    }
}
