//! Decides whether a call at an Envoy hangs: it waits far longer than the other calls to its
//! service (pure).
//!
//! The group with most answers is the baseline, so a canary cannot set its own limit. The client
//! crate decides by itself whether a call hangs, with similar rules.
//!
//! An Envoy reports a waiting call at each of `LIMITS_SECONDS`, and each report can reach another
//! replica. The call counts once only if all replicas use the same limit. So they exchange the
//! limits that they have learned, and each one uses the highest.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use trimtab_proto::latency::{BOUNDS_US, Latencies};
use trimtab_registry::name::{GroupName, ServiceName};

/// A call without a response is exported when it has waited for one of these times, in seconds.
pub(crate) const LIMITS_SECONDS: [u64; 3] = [5, 30, 120];

/// The limit of a service whose calls take so long that none counts as hanging.
const NO_LIMIT: u64 = u64::MAX;

/// "Far longer" is this many times as long.
const HEADROOM_FACTOR: u32 = 4;

/// A call that is cancelled earlier never hangs.
const CANCELED_MIN: Duration = Duration::from_millis(100);

/// The longest usual wait of a service with long polls, or without any answer so far.
const LONG_POLL: Duration = Duration::from_secs(30);

/// A call that waits may be a long poll if its group has answered another one within this time.
const RECENT_RESPONSE_WINDOW: Duration = Duration::from_secs(2);

/// A group with fewer answers may have had no long poll by chance.
const RESPONSES_MIN: u64 = 100;

/// Answers are remembered for one to two times this period.
const PERIOD: Duration = Duration::from_secs(5 * 60);

/// The recent waits of all services, and the limits of the other replicas.
#[derive(Debug, Default)]
pub struct HangLimits {
    services: HashMap<ServiceName, ServiceLatencies>,
    period_start: Duration,
    /// The highest limit of the other replicas in seconds, by the name of the service.
    peer_limits: HashMap<String, u64>,
}

/// The recent waits of the calls to one service.
#[derive(Debug, Default)]
pub(crate) struct ServiceLatencies(HashMap<GroupName, Group>);

#[derive(Debug, Default)]
struct Group {
    /// The answers of this period.
    current: Latencies,
    /// The answers of this period and of the last one.
    recent: Latencies,
    last_response_at: Duration,
    long_poll_at: Option<Duration>,
}

impl HangLimits {
    pub(crate) fn waits(&mut self, service: &ServiceName) -> &mut ServiceLatencies {
        self.services.entry(service.clone()).or_default()
    }

    /// The wait at which an open call counts as failed.
    pub(crate) fn limit(&self, service: &ServiceName) -> Duration {
        let learned = self.services.get(service).and_then(ServiceLatencies::limit);
        let highest = learned.max(self.peer_limits.get(service.as_str()).copied());
        Duration::from_secs(highest.unwrap_or_else(|| limit_above(LONG_POLL)))
    }

    /// The limits that this replica has learned, in seconds, for the other replicas.
    pub(crate) fn learned(&mut self, now: Duration) -> BTreeMap<String, u64> {
        if now >= self.period_start + PERIOD {
            self.period_start = now;
            self.services.retain(|_, waits| waits.end_period(now));
        }

        let services = self.services.iter();
        services
            .filter_map(|(service, waits)| Some((service.to_string(), waits.limit()?)))
            .collect()
    }

    /// Replaces the limits of the other replicas.
    pub(crate) fn set_peer_limits<'a>(
        &mut self,
        limits: impl Iterator<Item = (&'a String, &'a u64)>,
    ) {
        self.peer_limits.clear();
        for (service, limit) in limits {
            let highest = self.peer_limits.entry(service.clone()).or_default();
            *highest = (*highest).max(*limit);
        }
    }
}

/// The first wait that Envoy reports and that is far longer than this one, in seconds.
fn limit_above(longest: Duration) -> u64 {
    let mut waits = LIMITS_SECONDS.into_iter();
    waits
        .find(|wait| Duration::from_secs(*wait) >= longest * HEADROOM_FACTOR)
        .unwrap_or(NO_LIMIT)
}

impl ServiceLatencies {
    pub(crate) fn add_responses(
        &mut self,
        now: Duration,
        group: &GroupName,
        latencies: &Latencies,
    ) {
        let group = self.0.entry(group.clone()).or_default();
        group.current.add(latencies);
        group.recent.add(latencies);
        group.last_response_at = now;
    }

    pub(crate) fn add_waiting(&mut self, now: Duration, group: &GroupName) {
        if let Some(group) = self.0.get_mut(group)
            && now < group.last_response_at + RECENT_RESPONSE_WINDOW
        {
            group.long_poll_at = Some(now);
        }
    }

    /// Ends a [`PERIOD`]. Returns whether any answer is still remembered.
    fn end_period(&mut self, now: Duration) -> bool {
        self.0.retain(|_, group| {
            group.recent = std::mem::take(&mut group.current);
            group.long_poll_at.take_if(|at| *at + PERIOD < now);
            group.recent.requests() > 0
        });
        !self.0.is_empty()
    }

    /// The limit in seconds. `None` without an answer to learn from.
    fn limit(&self) -> Option<u64> {
        let longest = self.baseline()?.recent.quantile(1.0)?;
        let highest_bound = BOUNDS_US.last().copied().map(Duration::from_micros);

        // An answer in the highest bucket can have taken any time, so no wait is far longer.
        let limit = if Some(longest) >= highest_bound {
            NO_LIMIT
        } else if self.has_long_polls() {
            limit_above(LONG_POLL)
        } else {
            limit_above(longest)
        };
        Some(limit)
    }

    /// Whether a call that was cancelled after this wait has failed.
    pub(crate) fn is_unusual(&self, wait: Duration) -> bool {
        let quantile = |share| {
            self.baseline()
                .and_then(|baseline| baseline.recent.quantile(share))
                .unwrap_or_default()
        };
        wait >= CANCELED_MIN
            .max(quantile(0.5) * HEADROOM_FACTOR)
            .max(quantile(0.99))
    }

    /// Whether the baseline and all groups with enough answers have long polls. The baseline alone
    /// is not enough: late in a rollout it is the canary, whose hanging calls look like long polls.
    /// The other groups have no such calls.
    fn has_long_polls(&self) -> bool {
        let groups = self
            .0
            .values()
            .filter(|group| group.recent.requests() >= RESPONSES_MIN);
        groups
            .chain(self.baseline())
            .all(|group| group.long_poll_at.is_some())
    }

    /// The group with most answers.
    fn baseline(&self) -> Option<&Group> {
        self.0.values().max_by_key(|group| group.recent.requests())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add_responses(
        waits: &mut ServiceLatencies,
        group: &str,
        requests: u32,
        millis: u64,
    ) -> GroupName {
        let (group, mut latencies) = (GroupName::parse(group).unwrap(), Latencies::default());
        (0..requests).for_each(|_| latencies.count(Duration::from_millis(millis)));
        waits.add_responses(Duration::ZERO, &group, &latencies);
        group
    }

    #[test]
    fn only_long_polls_of_all_releases_raise_the_limit() {
        let mut waits = ServiceLatencies::default();
        let [v1, v2] = [("v1", 200), ("v2", 900)]
            .map(|(group, requests)| add_responses(&mut waits, group, requests, 20));
        waits.add_waiting(Duration::ZERO, &v2);
        assert_eq!(waits.limit(), Some(5));
        waits.add_waiting(Duration::ZERO, &v1);
        assert_eq!(waits.limit(), Some(120));
        add_responses(&mut waits, "v2", 1, 300_000);
        assert_eq!(waits.limit(), Some(NO_LIMIT));
    }

    #[test]
    fn replicas_that_have_seen_different_answers_use_the_same_limit() {
        let service = ServiceName::parse("cart").unwrap();
        let mut replicas: [HangLimits; 3] = Default::default();
        add_responses(replicas[0].waits(&service), "v1", 100, 20);
        add_responses(replicas[1].waits(&service), "v1", 100, 2_000);
        let limits =
            |replicas: &[HangLimits; 3]| replicas.each_ref().map(|own| own.limit(&service));
        let alone = limits(&replicas);
        assert!(alone[0] < alone[1] && alone[1] < alone[2], "{alone:?}");

        let learned = replicas.each_mut().map(|own| own.learned(Duration::ZERO));
        for replica in &mut replicas {
            replica.set_peer_limits(learned.iter().flatten());
        }
        assert_eq!(limits(&replicas), [alone[1]; 3]);
    }

    #[test]
    fn slow_canary_does_not_set_the_limit_for_cancelled_calls() {
        let mut waits = ServiceLatencies::default();
        add_responses(&mut waits, "v1", 900, 70);
        add_responses(&mut waits, "v2", 100, 3_000);
        assert_eq!(
            [200, 400].map(|millis| waits.is_unusual(Duration::from_millis(millis))),
            [false, true]
        );
    }
}
