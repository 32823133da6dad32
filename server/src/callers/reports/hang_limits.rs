//! Decides when an Envoy request counts as hung, based on the service's normal latency.
//!
//! The group with the most responses is the baseline, so that a small canary can't set its own
//! limit. The client crate detects hung requests locally, using similar rules.
//!
//! Envoy reports a pending request at each threshold in `LIMITS_SECONDS`, possibly to a different
//! replica each time. To count it exactly once, replicas must agree on the limit, so they exchange
//! the limits they've learned and all use the highest.
//!
//! Times such as `now` are measured from replica startup.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use trimtab_proto::latency::{BOUNDS_US, Latencies};
use trimtab_registry::name::{GroupName, ServiceName};

/// The ages, in seconds, at which Envoy reports a request that's still waiting for a response.
pub(crate) const LIMITS_SECONDS: [u64; 3] = [5, 30, 120];

/// The limit for a service so slow that its requests never count as hung.
const NO_LIMIT: u64 = u64::MAX;

/// How many times longer than normal a request must wait to count as hung.
const HEADROOM_FACTOR: u32 = 4;

/// Requests canceled sooner than this never count as hung.
const CANCELED_WAIT_MIN: Duration = Duration::from_millis(100);

/// The assumed maximum latency for a service that uses long polling or hasn't responded yet.
const LONG_POLL_LATENCY: Duration = Duration::from_secs(30);

/// How recently a group must have responded to count as responsive. When a responsive group leaves
/// a request pending, the request may be a long poll rather than hung.
const RECENT_RESPONSE_WINDOW: Duration = Duration::from_secs(2);

/// Number of responses needed before concluding that a group doesn't use long polling.
const RESPONSES_MIN: u64 = 100;

/// Latencies are retained for between one and two periods.
const PERIOD: Duration = Duration::from_secs(5 * 60);

/// Recent latencies for every service, plus the limits learned by other replicas.
#[derive(Debug, Default)]
pub struct HangLimits {
    services: HashMap<ServiceName, ServiceLatencies>,
    period_start: Duration,
    /// The highest limit reported by any peer, in seconds, by service name.
    peer_limits: HashMap<String, u64>,
}

/// One service's recent latencies, by group.
#[derive(Debug, Default)]
pub(crate) struct ServiceLatencies(HashMap<GroupName, GroupLatencies>);

#[derive(Debug, Default)]
struct GroupLatencies {
    /// Latencies from the current period.
    current: Latencies,
    /// Latencies from the current and previous periods.
    recent: Latencies,
    last_response_at: Duration,
    /// When the group last appeared to be long polling, by leaving a request pending while
    /// responding to other requests.
    long_poll_at: Option<Duration>,
}

impl HangLimits {
    pub(crate) fn latencies_mut(&mut self, service: &ServiceName) -> &mut ServiceLatencies {
        self.services.entry(service.clone()).or_default()
    }

    /// Returns how long a request may be pending before it counts as failed.
    pub(crate) fn limit(&self, service: &ServiceName) -> Duration {
        let learned = self.services.get(service).and_then(ServiceLatencies::limit);
        let highest = learned.max(self.peer_limits.get(service.as_str()).copied());
        Duration::from_secs(highest.unwrap_or_else(|| limit_above(LONG_POLL_LATENCY)))
    }

    /// Discards old latencies if the period has ended, then returns this replica's learned limits,
    /// in seconds, to share with its peers.
    pub(crate) fn refresh_learned_limits(&mut self, now: Duration) -> BTreeMap<String, u64> {
        if now >= self.period_start + PERIOD {
            self.period_start = now;
            self.services
                .retain(|_, service_latencies| service_latencies.rotate_period(now));
        }

        let services = self.services.iter();
        services
            .filter_map(|(service, service_latencies)| {
                Some((service.to_string(), service_latencies.limit()?))
            })
            .collect()
    }

    /// Replaces the limits received from peers.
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

/// Returns the lowest reporting threshold, in seconds, that leaves enough headroom above `longest`.
fn limit_above(longest: Duration) -> u64 {
    LIMITS_SECONDS
        .into_iter()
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
        group.current.merge(latencies);
        group.recent.merge(latencies);
        group.last_response_at = now;
    }

    pub(crate) fn record_pending_request(&mut self, now: Duration, group: &GroupName) {
        if let Some(group) = self.0.get_mut(group)
            && now < group.last_response_at + RECENT_RESPONSE_WINDOW
        {
            group.long_poll_at = Some(now);
        }
    }

    /// Rotates to the next [`PERIOD`]. Returns whether any latencies remain.
    fn rotate_period(&mut self, now: Duration) -> bool {
        self.0.retain(|_, group| {
            group.recent = std::mem::take(&mut group.current);
            group.long_poll_at.take_if(|at| *at + PERIOD < now);
            group.recent.requests() > 0
        });
        !self.0.is_empty()
    }

    /// Returns the limit in seconds, or `None` if there are no responses to learn from.
    fn limit(&self) -> Option<u64> {
        let longest = self.baseline()?.recent.quantile(1.0)?;
        let highest_bound = BOUNDS_US.last().copied().map(Duration::from_micros);

        // The last latency bucket has no upper bound. If a response landed there, normal requests
        // could exceed any limit.
        let limit = if Some(longest) >= highest_bound {
            NO_LIMIT
        } else if self.has_long_polls() {
            limit_above(LONG_POLL_LATENCY)
        } else {
            limit_above(longest)
        };
        Some(limit)
    }

    /// Returns whether a request canceled after `wait` should count as a failure.
    pub(crate) fn is_unusual_wait(&self, wait: Duration) -> bool {
        let quantile = |share| {
            self.baseline()
                .and_then(|baseline| baseline.recent.quantile(share))
                .unwrap_or_default()
        };
        wait >= CANCELED_WAIT_MIN
            .max(quantile(0.5) * HEADROOM_FACTOR)
            .max(quantile(0.99))
    }

    /// Returns whether the baseline and every group with enough responses use long polling.
    ///
    /// Checking the baseline alone isn't enough. Late in a rollout the canary becomes the baseline,
    /// and its hung requests would be mistaken for long polls.
    fn has_long_polls(&self) -> bool {
        let groups = self
            .0
            .values()
            .filter(|group| group.recent.requests() >= RESPONSES_MIN);
        groups
            .chain(self.baseline())
            .all(|group| group.long_poll_at.is_some())
    }

    /// Returns the group with the most responses.
    fn baseline(&self) -> Option<&GroupLatencies> {
        self.0.values().max_by_key(|group| group.recent.requests())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add_responses(
        service_latencies: &mut ServiceLatencies,
        group: &str,
        requests: u32,
        millis: u64,
    ) -> GroupName {
        let (group, mut latencies) = (GroupName::parse(group).unwrap(), Latencies::default());
        (0..requests).for_each(|_| latencies.record(Duration::from_millis(millis)));
        service_latencies.add_responses(Duration::ZERO, &group, &latencies);
        group
    }

    #[test]
    fn limit_rises_only_if_every_release_long_polls() {
        let mut service_latencies = ServiceLatencies::default();
        let [v1, v2] = [("v1", 200), ("v2", 900)]
            .map(|(group, requests)| add_responses(&mut service_latencies, group, requests, 20));
        service_latencies.record_pending_request(Duration::ZERO, &v2);
        assert_eq!(service_latencies.limit(), Some(5));
        service_latencies.record_pending_request(Duration::ZERO, &v1);
        assert_eq!(service_latencies.limit(), Some(120));
        add_responses(&mut service_latencies, "v2", 1, 300_000);
        assert_eq!(service_latencies.limit(), Some(NO_LIMIT));
    }

    #[test]
    fn replicas_converge_on_the_highest_limit() {
        let service = ServiceName::parse("cart").unwrap();
        let mut replicas: [HangLimits; 3] = Default::default();
        add_responses(replicas[0].latencies_mut(&service), "v1", 100, 20);
        add_responses(replicas[1].latencies_mut(&service), "v1", 100, 2_000);
        let limits =
            |replicas: &[HangLimits; 3]| replicas.each_ref().map(|own| own.limit(&service));
        let alone = limits(&replicas);
        assert!(alone[0] < alone[1] && alone[1] < alone[2], "{alone:?}");

        let learned = replicas
            .each_mut()
            .map(|own| own.refresh_learned_limits(Duration::ZERO));
        for replica in &mut replicas {
            replica.set_peer_limits(learned.iter().flatten());
        }
        assert_eq!(limits(&replicas), [alone[1]; 3]);
    }

    #[test]
    fn slow_canary_does_not_set_the_limit_for_canceled_requests() {
        let mut service_latencies = ServiceLatencies::default();
        add_responses(&mut service_latencies, "v1", 900, 70);
        add_responses(&mut service_latencies, "v2", 100, 3_000);
        assert_eq!(
            [200, 400]
                .map(|millis| service_latencies.is_unusual_wait(Duration::from_millis(millis))),
            [false, true]
        );
    }
}
