//! Measures a subject against its threshold in one window, with no minimum sample size.

use std::time::Duration;

use trimtab_registry::name::GroupName;

use super::remainders::Remainders;
use super::requests::{RequestWindow, client_fault_rate};
use super::{Finding, Subject};
use crate::rate::{
    FAULT_ALARM_THRESHOLD, Fault, LATENCY_ALARM_THRESHOLD, Rate, SLOW_FRACTION, chernoff_bound,
};
use crate::service_rates::{ERROR_RATE_THRESHOLD, NORMAL_ERROR_RATE_MAX, ServiceRates};

/// Significance level for concluding that a rate has dropped below its threshold.
const RECOVERY_ALPHA: f64 = 1e-3;

/// A subject's rate of failed or slow requests, and the threshold for that rate.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Excess {
    pub(super) rate: Rate,
    /// Highest acceptable rate, or `None` if the window has nothing to compare against.
    pub(super) threshold: Option<f64>,
}

impl Excess {
    /// Returns whether the rate is below the threshold, or `false` if either is unknown.
    pub(super) fn is_below(self) -> bool {
        self.rate.requests > 0
            && self
                .threshold
                .is_some_and(|threshold| self.rate.fraction() < threshold)
    }

    pub(super) fn is_significantly_below(self) -> bool {
        let Some(threshold) = self.threshold else {
            return false;
        };
        if !self.is_below() {
            return false;
        }

        // The Chernoff bound only applies to thresholds below 100%.
        threshold >= 1.0
            || chernoff_bound(self.rate.faults, self.rate.requests, threshold) < RECOVERY_ALPHA
    }
}

impl RequestWindow<'_> {
    pub(super) fn excess(&self, subject: &Subject) -> Excess {
        match subject {
            Subject::Service => self.service_excess(),
            Subject::Faults(group, fault) => {
                let remainders = self.remainders(*fault);
                Excess {
                    rate: remainders.rate(group, &self.load_for(group)),
                    threshold: self
                        .lowest_fault_rate(group, &remainders)
                        .map(|(_, fraction)| FAULT_ALARM_THRESHOLD.above(fraction)),
                }
            }
            Subject::Successes(group) => Excess {
                rate: client_fault_rate(&self.load_for(group)),
                // The success rate has halved when the fault rate is halfway to 100%.
                threshold: self
                    .before_switch_to(group)
                    .map(|before| client_fault_rate(&before.load).fraction().midpoint(1.0)),
            },
            Subject::Latency(group) => self.latency_excess(group),
            // Outliers are tracked across windows, rather than measured in one.
            Subject::Instance(..) => Excess::default(),
        }
    }

    fn service_excess(&self) -> Excess {
        let ServiceRates {
            all, unambiguous, ..
        } = self.service_rates();
        if unambiguous == all || unambiguous.fraction() >= ERROR_RATE_THRESHOLD {
            return Excess {
                rate: unambiguous,
                threshold: Some(ERROR_RATE_THRESHOLD),
            };
        }

        // Ambiguous errors such as NOT_FOUND may be routine for this service, so derive the
        // threshold from its earlier error rate.
        let prior_rate = self.service.prior_error_rate;
        let threshold = match prior_rate.requests {
            0 => NORMAL_ERROR_RATE_MAX,
            _ => FAULT_ALARM_THRESHOLD.above(prior_rate.fraction()),
        };
        Excess {
            rate: all,
            threshold: Some(threshold.clamp(ERROR_RATE_THRESHOLD, NORMAL_ERROR_RATE_MAX)),
        }
    }

    fn latency_excess(&self, group: &GroupName) -> Excess {
        let latencies = self.load_for(group).latencies;
        let limit = self.lowest_median(group).map(|(_, median)| {
            let median_ms = 1e3 * median.as_secs_f64();
            Duration::from_secs_f64(LATENCY_ALARM_THRESHOLD.above(median_ms) / 1e3)
        });
        match limit {
            Some(limit) => Excess {
                rate: Rate {
                    requests: latencies.requests(),
                    faults: latencies.requests_at_or_above(limit),
                },
                threshold: Some(SLOW_FRACTION),
            },
            None => Excess::default(),
        }
    }

    /// Returns the other release with the lowest fault rate, along with that rate.
    fn lowest_fault_rate(
        &self,
        group: &GroupName,
        remainders: &Remainders<'_>,
    ) -> Option<(&GroupName, f64)> {
        self.other_releases(group)
            .filter(|(_, load)| load.requests > 0)
            .map(|(other, load)| (other, remainders.rate(other, load).fraction()))
            .min_by(|(_, a), (_, b)| a.total_cmp(b))
    }

    /// Returns the fastest release that `group` is compared with, along with its median latency.
    fn lowest_median(&self, group: &GroupName) -> Option<(&GroupName, Duration)> {
        let before = self
            .before_switch_to(group)
            .map(|before| (&before.group, &before.load));
        self.other_releases(group)
            .chain(before)
            .filter_map(|(other, load)| Some((other, load.latencies.quantile(0.5)?)))
            .min_by_key(|(_, median)| *median)
    }

    /// Formats the measured `rate` of `subject` for a finding's message.
    fn describe_rate(&self, subject: &Subject, rate: Rate) -> String {
        let percent = rate.percent();
        let requests = rate.requests;
        match subject {
            Subject::Service => {
                format!(
                    "{percent} of {requests} requests to {} failed",
                    self.view.service
                )
            }
            Subject::Faults(group, fault) | Subject::Instance(group, _, fault) => {
                format!(
                    "{group} has {} of {percent} across {requests} requests",
                    fault.rate_phrase()
                )
            }
            Subject::Successes(group) => format!(
                "{group} has {} of {percent} across {requests} requests",
                Fault::Unsuccessful.rate_phrase()
            ),
            Subject::Latency(group) => {
                format!("{percent} of {requests} requests to {group} were slow")
            }
        }
    }

    /// Builds the finding for a subject that hasn't recovered yet.
    ///
    /// `window_suffix` describes the window in which `excess` was measured.
    pub(super) fn unrecovered_finding(
        &self,
        subject: Subject,
        excess: Excess,
        window_suffix: &str,
    ) -> Finding {
        let summary = self.describe_rate(&subject, excess.rate);
        let threshold_percent = 100.0 * excess.threshold.unwrap_or_default();

        let (better, suspect) = match &subject {
            Subject::Service | Subject::Instance(..) => (None, None),
            Subject::Faults(group, fault) => {
                let remainders = self.remainders(*fault);
                let better = self.lowest_fault_rate(group, &remainders);
                (better.map(|(other, _)| other), Some(group.clone()))
            }
            Subject::Successes(group) => (None, Some(group.clone())),
            Subject::Latency(group) => {
                let better = self.lowest_median(group).map(|(other, _)| other);
                (better, self.before_switch_to(group).map(|_| group.clone()))
            }
        };
        let only_release = if subject == Subject::Service {
            self.only_release()
        } else {
            None
        };

        Finding {
            message: format!("{summary}{window_suffix}"),
            details: vec![format!(
                "The rate isn't significantly below {threshold_percent:.1}% yet"
            )],
            only_release,
            affects_every_release: false,
            better: better.cloned(),
            suspect,
            is_secondary: false,
            is_recent: false,
            subject,
        }
    }
}
