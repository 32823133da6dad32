//! A service's overall error rate, and whether it amounts to an outage.

use std::iter::Sum;

use crate::load::Load;
use crate::rate::{FAILURES_MIN, Rate, is_within_noise};

/// Service-wide error rate that's too high even with no other release to compare against.
pub(crate) const ERROR_RATE_THRESHOLD: f64 = 0.05;

/// Highest error rate that can be considered normal for a service.
pub(crate) const NORMAL_ERROR_RATE_MAX: f64 = 0.5;

/// Error rate of a healthy service. Random variation around it must not count as an outage.
const HEALTHY_ERROR_RATE: f64 = 0.01;

/// Service-wide error rates, per request rather than per attempt.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServiceRates {
    /// The rate of all errors.
    pub all: Rate,
    /// The error rate excluding errors that may be routine, such as NOT_FOUND from a gRPC client.
    pub(crate) unambiguous: Rate,
    /// Requests for which no instance was available.
    pub(crate) no_instance: u64,
}

impl ServiceRates {
    /// Sums the traffic to `groups`, and the requests that found `no_instance`.
    pub fn new<'a>(groups: impl IntoIterator<Item = &'a Load>, no_instance: u64) -> Self {
        let mut all = Rate {
            requests: no_instance,
            faults: no_instance,
        };
        let mut unambiguous = all;
        for load in groups {
            // Leave out requests that couldn't reach this group. They're already counted under
            // another group or as `no_instance`.
            let rate = Rate::from_requests(load);
            let faults = rate.faults.saturating_sub(load.ambiguous_errors);
            all = all.merge(rate);
            unambiguous = unambiguous.merge(Rate { faults, ..rate });
        }

        Self {
            all,
            unambiguous,
            no_instance,
        }
    }

    /// Returns whether the service is in an outage.
    ///
    /// Errors that may be routine only count if they're unusual, given the `prior` error rate.
    pub fn is_outage(&self, prior: Rate) -> bool {
        let is_high = |rate: Rate| rate.faults >= FAILURES_MIN && is_significantly_high(rate);
        let is_unusual =
            self.all.fraction() > NORMAL_ERROR_RATE_MAX || self.all.is_significantly_above(prior);
        is_high(self.unambiguous) || (is_high(self.all) && is_unusual)
    }
}

impl Sum for ServiceRates {
    fn sum<I: Iterator<Item = Self>>(periods: I) -> Self {
        periods.fold(Self::default(), |sum, period| Self {
            all: sum.all.merge(period.all),
            unambiguous: sum.unambiguous.merge(period.unambiguous),
            no_instance: sum.no_instance.saturating_add(period.no_instance),
        })
    }
}

/// Returns whether `rate` has reached the threshold, and not just by chance.
pub(crate) fn is_significantly_high(rate: Rate) -> bool {
    rate.fraction() >= ERROR_RATE_THRESHOLD
        && !is_within_noise(rate.faults, rate.requests, HEALTHY_ERROR_RATE)
}
