//! Decides whether a call at an Envoy hangs: it waits far longer than is usual for its service
//! (pure).
//!
//! The group with most answers sets what is usual, so a canary cannot set its own limit. The client
//! crate decides that by itself, with similar rules.

use std::collections::HashMap;
use std::time::Duration;

use trimtab_proto::latency::{BOUNDS_US, Latencies};
use trimtab_registry::name::GroupName;

use super::config::WAITS_SECONDS;

/// "Far longer" is this many times as long.
const FAR: u32 = 4;

/// A call that is cancelled earlier never hangs.
const CANCELLED_MIN: Duration = Duration::from_millis(100);

/// The longest usual wait of a service with long polls, or without any answer so far.
const LONG_POLL: Duration = Duration::from_secs(30);

/// A call that waits may be a long poll if its group has answered another one within this time.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

/// A group with fewer answers may have had no long poll by chance.
const ANSWERS_MIN: u64 = 100;

/// Answers are remembered for one to two times this period.
pub(super) const PERIOD: Duration = Duration::from_secs(5 * 60);

/// The recent waits of the calls to one service.
#[derive(Debug, Default)]
pub(super) struct Waits(HashMap<GroupName, Group>);

#[derive(Debug, Default)]
struct Group {
    /// Of this period, and of this one and the last.
    current: Latencies,
    recent: Latencies,
    answered_at: Duration,
    long_poll_at: Option<Duration>,
}

impl Waits {
    pub(super) fn add_answers(&mut self, now: Duration, group: &GroupName, latencies: &Latencies) {
        let group = self.0.entry(group.clone()).or_default();
        group.current.add(latencies);
        group.recent.add(latencies);
        group.answered_at = now;
    }

    pub(super) fn add_waiting(&mut self, now: Duration, group: &GroupName) {
        if let Some(group) = self.0.get_mut(group)
            && now < group.answered_at + ANSWERED_WITHIN
        {
            group.long_poll_at = Some(now);
        }
    }

    /// Ends a [`PERIOD`]. Returns whether any answer is still remembered.
    pub(super) fn end_period(&mut self, now: Duration) -> bool {
        self.0.retain(|_, group| {
            group.recent = std::mem::take(&mut group.current);
            group.long_poll_at.take_if(|at| *at + PERIOD < now);
            group.recent.calls() > 0
        });
        !self.0.is_empty()
    }

    /// The wait at which an open call counts as failed. `None`: usual calls take too long to tell.
    pub(super) fn patience(&self) -> Option<Duration> {
        let longest = self.main().and_then(|main| main.recent.quantile(1.0));
        if longest >= BOUNDS_US.last().copied().map(Duration::from_micros) {
            return None;
        }
        let longest = longest
            .filter(|_| !self.has_long_polls())
            .unwrap_or(LONG_POLL);
        WAITS_SECONDS
            .map(Duration::from_secs)
            .into_iter()
            .find(|wait| *wait >= longest * FAR)
    }

    /// Whether a call that was cancelled after this wait has failed.
    pub(super) fn is_unusual(&self, wait: Duration) -> bool {
        let usual = |share| {
            self.main()
                .and_then(|main| main.recent.quantile(share))
                .unwrap_or_default()
        };
        wait >= CANCELLED_MIN.max(usual(0.5) * FAR).max(usual(0.99))
    }

    /// Late in a rollout the canary has most answers. Its calls that hang look like long polls, but
    /// the other groups have no such calls.
    fn has_long_polls(&self) -> bool {
        let groups = self
            .0
            .values()
            .filter(|group| group.recent.calls() >= ANSWERS_MIN);
        groups
            .chain(self.main())
            .all(|group| group.long_poll_at.is_some())
    }

    fn main(&self) -> Option<&Group> {
        self.0.values().max_by_key(|group| group.recent.calls())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(waits: &mut Waits, group: &str, calls: u32, millis: u64) -> GroupName {
        let (group, mut latencies) = (GroupName::parse(group).unwrap(), Latencies::default());
        (0..calls).for_each(|_| latencies.count(Duration::from_millis(millis)));
        waits.add_answers(Duration::ZERO, &group, &latencies);
        group
    }

    #[test]
    fn only_long_polls_of_all_releases_raise_the_patience() {
        let mut waits = Waits::default();
        let seconds = |waits: &Waits| waits.patience().map(|wait| wait.as_secs());
        let [v1, v2] =
            [("v1", 200), ("v2", 900)].map(|(group, calls)| answer(&mut waits, group, calls, 20));
        waits.add_waiting(Duration::ZERO, &v2);
        assert_eq!(seconds(&waits), Some(5));
        waits.add_waiting(Duration::ZERO, &v1);
        assert_eq!(seconds(&waits), Some(120));
        answer(&mut waits, "v2", 1, 300_000);
        assert_eq!(seconds(&waits), None);
    }

    #[test]
    fn slow_canary_does_not_set_the_limit_for_cancelled_calls() {
        let mut waits = Waits::default();
        answer(&mut waits, "v1", 900, 70);
        answer(&mut waits, "v2", 100, 3_000);
        assert_eq!(
            [200, 400].map(|millis| waits.is_unusual(Duration::from_millis(millis))),
            [false, true]
        );
    }
}
