//! Ejects endpoints that fail more often than the rest of their group.
//!
//! As in Envoy's outlier detection, consecutive failures eject an endpoint immediately, a low
//! success rate ejects it at the end of an interval, and repeated ejections last progressively
//! longer. There are two differences:
//!
//! - Success rates are only compared within a group. A uniformly bad release has no outliers, so
//!   its failures stay visible to the operator.
//! - An endpoint returns from ejection half-open, meaning that one more failure ejects it again.
//!
//! Slow endpoints aren't ejected, since least-loaded balancing already sends them less traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

use crate::balance::outlier_counters::OutlierCounters;
use crate::policy::OutlierPolicy;

/// How often success rates are compared.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);

/// Cap on an ejection's duration before jitter, unless the policy's base ejection time is longer.
const EJECTION_MAX: Duration = Duration::from_secs(300);

/// Maximum jitter added to an ejection, as a fraction of its duration. Keeps callers from all
/// returning to an endpoint at the same moment.
const EJECTION_JITTER: f64 = 0.1;

/// How many endpoints a group needs before their success rates are compared. Only endpoints that
/// handled at least `RATE_REQUESTS_MIN` requests in the interval count.
const RATE_ENDPOINTS_MIN: usize = 5;
const RATE_REQUESTS_MIN: u32 = 100;

/// An outlier's success rate is at least this many standard deviations below the mean.
const RATE_STDEV_FACTOR: f64 = 1.9;

/// Minimum absolute gap between an outlier's success rate and the mean. When nearly every request
/// succeeds, the standard deviation approaches 0, so even a tiny gap would otherwise cause an
/// ejection.
const RATE_GAP_MIN: f64 = 0.05;

/// An endpoint that may be ejected.
#[derive(Debug)]
pub(crate) struct Host<'a> {
    pub(crate) id: &'a Arc<str>,
    pub(crate) group: &'a Arc<str>,
    pub(crate) counters: &'a OutlierCounters,
    /// Whether the endpoint is ready and connected. Only serving endpoints can be ejected.
    pub(crate) is_serving: bool,
}

/// Tracks ejections for a service's endpoints.
#[derive(Debug)]
pub(crate) struct OutlierDetector {
    /// Keyed by instance ID.
    ejections: BTreeMap<Arc<str>, EjectionHistory>,
    interval_end: Instant,
}

/// An endpoint's ejection history.
#[derive(Debug, Default)]
struct EjectionHistory {
    /// Number of recent ejections. Decremented after each interval in which the endpoint had a
    /// success and wasn't ejected.
    count: u32,
    /// When the current ejection expires.
    expires_at: Option<Instant>,
}

/// The start or end of an ejection.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct EjectionChange {
    pub(crate) id: Arc<str>,
    pub(crate) group: Arc<str>,
    /// The reason and duration of a new ejection, or `None` if an ejection ended.
    pub(crate) ejected: Option<(EjectionReason, Duration)>,
}

/// Why an endpoint was ejected.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum EjectionReason {
    ConsecutiveFailures(u32),
    /// The endpoint's success rate was too far below its group's mean.
    SuccessRate {
        observed: f64,
        mean: f64,
    },
}

// === impl OutlierDetector ===

impl OutlierDetector {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            ejections: BTreeMap::new(),
            interval_end: now + INTERVAL,
        }
    }

    /// Returns when [`OutlierDetector::detect`] is next due.
    ///
    /// Run it sooner if an endpoint reaches the consecutive failure limit.
    pub(crate) fn next_check(&self) -> Instant {
        let ends = self
            .ejections
            .values()
            .filter_map(|history| history.expires_at);
        ends.fold(self.interval_end, Instant::min)
    }

    /// Ends expired ejections, ejects new outliers and returns the changes.
    pub(crate) fn detect(
        &mut self,
        now: Instant,
        policy: &OutlierPolicy,
        hosts: &[Host<'_>],
        rng: &mut impl Rng,
    ) -> Vec<EjectionChange> {
        let mut changes = self.end_ejections(now, policy, hosts);
        if !policy.enabled {
            self.interval_end = now + INTERVAL;
            return changes;
        }

        let mut outliers: Vec<(&Host<'_>, EjectionReason)> = hosts
            .iter()
            .filter_map(|host| {
                let failures = host.counters.excess_failures()?;
                Some((host, EjectionReason::ConsecutiveFailures(failures)))
            })
            .collect();
        if self.interval_end <= now {
            self.interval_end = now + INTERVAL;
            outliers.extend(success_rate_outliers(hosts));
            self.start_interval(hosts);
        }

        let mut quotas = ejection_quotas(hosts, policy);
        for (host, reason) in outliers {
            let quota = quotas.entry(host.group).or_default();
            if !host.is_serving || host.counters.is_ejected() || *quota == 0 {
                continue;
            }

            *quota -= 1;
            let duration = self.eject(now, policy, host, rng);
            changes.push(EjectionChange::new(host, Some((reason, duration))));
        }

        changes
    }

    /// Ends ejections that have expired or whose endpoint is no longer serving.
    ///
    /// Ends all of them if outlier detection is disabled. Also copies the policy's failure limit to
    /// each endpoint's counters.
    fn end_ejections(
        &mut self,
        now: Instant,
        policy: &OutlierPolicy,
        hosts: &[Host<'_>],
    ) -> Vec<EjectionChange> {
        if !self.ejections.is_empty() {
            let present: BTreeSet<&Arc<str>> = hosts.iter().map(|host| host.id).collect();
            self.ejections.retain(|id, _| present.contains(id));
        }

        let mut changes = Vec::new();
        for host in hosts {
            let counters = host.counters;
            counters.set_failure_limit(if policy.enabled {
                policy.consecutive_failures
            } else {
                0
            });

            let history = self.ejections.get_mut(host.id);
            let expires_at = history.as_ref().and_then(|history| history.expires_at);
            let is_over = expires_at.is_none_or(|expires_at| expires_at <= now) || !host.is_serving;
            let should_end = counters.is_ejected() && (is_over || !policy.enabled);
            if should_end {
                changes.push(EjectionChange::new(host, None));
            }
            if should_end || !policy.enabled {
                counters.enter_half_open();
            }

            // Clear the expiry once the endpoint is no longer ejected, so that `next_check` doesn't
            // return a stale time. Test the counters rather than `should_end`, because replacing a
            // connection resets its counters and so also ends an ejection.
            if let Some(history) = history
                && !counters.is_ejected()
            {
                history.expires_at = None;
            }
        }

        changes
    }

    /// Resets the interval counters. Also decrements each healthy endpoint's ejection count, so
    /// that its next ejection is shorter.
    fn start_interval(&mut self, hosts: &[Host<'_>]) {
        for host in hosts {
            let successes = host.counters.successes();
            host.counters.start_interval();
            if let Some(history) = self.ejections.get_mut(host.id)
                && successes > 0
                && !host.counters.is_ejected()
            {
                history.count = history.count.saturating_sub(1);
            }
        }
    }

    /// Ejects an endpoint and returns the ejection's duration.
    fn eject(
        &mut self,
        now: Instant,
        policy: &OutlierPolicy,
        host: &Host<'_>,
        rng: &mut impl Rng,
    ) -> Duration {
        let history = self.ejections.entry(Arc::clone(host.id)).or_default();
        history.count = history.count.saturating_add(1);

        let duration = policy
            .base_ejection
            .saturating_mul(history.count)
            .min(EJECTION_MAX.max(policy.base_ejection))
            .mul_f64(1.0 + rng.random_range(0.0..=EJECTION_JITTER));

        history.expires_at = Some(now + duration);
        host.counters.eject();
        duration
    }
}

// === impl EjectionChange ===

impl EjectionChange {
    fn new(host: &Host<'_>, ejected: Option<(EjectionReason, Duration)>) -> Self {
        Self {
            id: Arc::clone(host.id),
            group: Arc::clone(host.group),
            ejected,
        }
    }
}

/// Returns how many more endpoints may be ejected from each group.
///
/// The limit is `max_ejected_percent` of the group's serving endpoints, or one endpoint if that is
/// more. A group's last serving endpoint is never ejected.
fn ejection_quotas<'a>(
    hosts: &[Host<'a>],
    policy: &OutlierPolicy,
) -> BTreeMap<&'a Arc<str>, usize> {
    #[derive(Default)]
    struct GroupCounts {
        serving: usize,
        ejected: usize,
    }

    let mut groups: BTreeMap<&Arc<str>, GroupCounts> = BTreeMap::new();
    for host in hosts.iter().filter(|host| host.is_serving) {
        let counts = groups.entry(host.group).or_default();
        counts.serving += 1;
        counts.ejected += usize::from(host.counters.is_ejected());
    }

    let percent = usize::try_from(policy.max_ejected_percent).unwrap_or(100);
    let quota = |GroupCounts { serving, ejected }: GroupCounts| {
        let ejected_max = (serving * percent / 100).max(1).min(serving - 1);
        ejected_max.saturating_sub(ejected)
    };
    groups
        .into_iter()
        .map(|(group, counts)| (group, quota(counts)))
        .collect()
}

/// Returns the endpoints whose success rate is far below their group's mean.
fn success_rate_outliers<'h, 'a>(hosts: &'h [Host<'a>]) -> Vec<(&'h Host<'a>, EjectionReason)> {
    let mut groups: BTreeMap<&Arc<str>, Vec<(&'h Host<'a>, f64)>> = BTreeMap::new();
    for host in hosts.iter().filter(|host| host.is_serving) {
        let successes = host.counters.successes();
        let requests = successes.saturating_add(host.counters.failures());
        if requests >= RATE_REQUESTS_MIN {
            let rate = f64::from(successes) / f64::from(requests);
            groups.entry(host.group).or_default().push((host, rate));
        }
    }
    groups.retain(|_, rates| rates.len() >= RATE_ENDPOINTS_MIN);

    let mut outliers = Vec::new();
    for rates in groups.into_values() {
        let count = rates.len() as f64;
        let mean = rates.iter().map(|(_, rate)| rate).sum::<f64>() / count;
        let squares = rates.iter().map(|(_, rate)| (rate - mean).powi(2));
        let deviation = (squares.sum::<f64>() / count).sqrt();
        let limit = mean - (deviation * RATE_STDEV_FACTOR).max(RATE_GAP_MIN);

        for (host, rate) in rates {
            if rate < limit {
                outliers.push((
                    host,
                    EjectionReason::SuccessRate {
                        observed: rate,
                        mean,
                    },
                ));
            }
        }
    }
    outliers
}

#[cfg(test)]
mod tests;
