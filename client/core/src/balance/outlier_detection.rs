//! Ejects endpoints that fail more calls than the rest of their group.
//!
//! The rules are those of Envoy's outlier detection. Consecutive failures eject at once. A low
//! success rate ejects at the end of an interval. Each ejection of an endpoint lasts longer than
//! the previous ejection. There are two differences:
//!
//! - An endpoint is compared with its own group. If a whole release is bad, its endpoints are not
//!   ejected: the operator must see the failures.
//! - After an ejection the first failure ejects again (half-open).
//!
//! Slow endpoints are not ejected. Least-loaded balancing gives them fewer calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

use crate::balance::outlier_counters::OutlierCounters;
use crate::policy::OutlierPolicy;

/// How often success rates are compared.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);

/// The maximum duration of an ejection, without the jitter. A longer first ejection in the policy
/// raises it.
const EJECTION_MAX: Duration = Duration::from_secs(300);

/// The maximum random extension of an ejection, as a part of its duration. So callers that ejected
/// an endpoint together do not return to it together.
const EJECTION_JITTER: f64 = 0.1;

/// The minimum number of endpoints whose success rates are compared, and the minimum number of
/// calls to each.
const RATE_ENDPOINTS_MIN: usize = 5;
const RATE_REQUESTS_MIN: u32 = 100;

/// An outlier's success rate is at least this many standard deviations below the mean.
const RATE_STDEV_FACTOR: f64 = 1.9;

/// An outlier's success rate is at least this far below the mean. If nearly all calls succeed, the
/// deviation is close to 0.
const RATE_GAP_MIN: f64 = 0.05;

/// An endpoint that may be ejected.
#[derive(Debug)]
pub(crate) struct Host<'a> {
    pub(crate) id: &'a Arc<str>,
    pub(crate) group: &'a Arc<str>,
    pub(crate) counters: &'a OutlierCounters,
    /// Whether the endpoint is READY and connected. Other endpoints take no calls, so they are not
    /// ejected.
    pub(crate) is_serving: bool,
}

/// Ejections of the endpoints of one service.
#[derive(Debug)]
pub(crate) struct OutlierDetector {
    /// The ejections of each endpoint, by its id.
    ejections: BTreeMap<Arc<str>, Ejections>,
    interval_end: Instant,
}

/// Ejections of one endpoint.
#[derive(Debug, Default)]
struct Ejections {
    /// The number of recent ejections. Each interval with a success and without an ejection lowers
    /// it by 1.
    count: u32,
    /// The end of the current ejection.
    until: Option<Instant>,
}

/// An endpoint was ejected, or an ejection ended.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct EjectionChange {
    pub(crate) id: Arc<str>,
    pub(crate) group: Arc<str>,
    /// The reason and the duration of the ejection. `None`: the ejection ended.
    pub(crate) ejected: Option<(EjectionReason, Duration)>,
}

/// Why an endpoint was ejected.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum EjectionReason {
    ConsecutiveFailures(u32),
    /// The success rate of the endpoint, and the mean of its group.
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

    /// The time of the next call to [`OutlierDetector::detect`]. Call it earlier if an endpoint
    /// reaches the limit of consecutive failures.
    pub(crate) fn next_check(&self) -> Instant {
        let ends = self
            .ejections
            .values()
            .filter_map(|ejections| ejections.until);
        ends.fold(self.interval_end, Instant::min)
    }

    /// Ejects outliers, and ends ejections that are over.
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

    /// Ends the ejections whose time is over, or whose endpoint no longer serves. If the policy is
    /// disabled, it ends all ejections. It also passes the policy's limit of failures to the
    /// counters.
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

            let ejections = self.ejections.get_mut(host.id);
            let until = ejections.as_ref().and_then(|ejections| ejections.until);
            let is_over = until.is_none_or(|until| until <= now) || !host.is_serving;
            let ends = counters.is_ejected() && (is_over || !policy.enabled);
            if ends {
                changes.push(EjectionChange::new(host, None));
            }
            if ends || !policy.enabled {
                counters.half_open();
            }

            // The counters decide whether an endpoint is ejected, and a new connection has new
            // counters. The time of the old ejection is cleared, so that `next_check` does not
            // return it.
            if let Some(ejections) = ejections
                && !counters.is_ejected()
            {
                ejections.until = None;
            }
        }

        changes
    }

    /// Resets the counts of calls. An endpoint that had a success and is not ejected has one
    /// ejection forgiven, so that its next ejection is shorter.
    fn start_interval(&mut self, hosts: &[Host<'_>]) {
        for host in hosts {
            let (successes, _) = host.counters.interval();
            host.counters.start_interval();
            if let Some(ejections) = self.ejections.get_mut(host.id)
                && successes > 0
                && !host.counters.is_ejected()
            {
                ejections.count = ejections.count.saturating_sub(1);
            }
        }
    }

    /// Ejects the endpoint. Returns the duration of the ejection.
    fn eject(
        &mut self,
        now: Instant,
        policy: &OutlierPolicy,
        host: &Host<'_>,
        rng: &mut impl Rng,
    ) -> Duration {
        let ejections = self.ejections.entry(Arc::clone(host.id)).or_default();
        ejections.count = ejections.count.saturating_add(1);

        let duration = policy
            .base_ejection
            .saturating_mul(ejections.count)
            .min(EJECTION_MAX.max(policy.base_ejection))
            .mul_f64(1.0 + rng.random_range(0.0..=EJECTION_JITTER));

        ejections.until = Some(now + duration);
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

/// The number of further endpoints of each group that may be ejected. The policy sets the
/// percentage. One endpoint may always be ejected, but never all.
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

/// Endpoints whose success rate is far below that of their group.
fn success_rate_outliers<'h, 'a>(hosts: &'h [Host<'a>]) -> Vec<(&'h Host<'a>, EjectionReason)> {
    let mut groups: BTreeMap<&Arc<str>, Vec<(&'h Host<'a>, f64)>> = BTreeMap::new();
    for host in hosts.iter().filter(|host| host.is_serving) {
        let (successes, failures) = host.counters.interval();
        let requests = successes.saturating_add(failures);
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
