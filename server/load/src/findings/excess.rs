//! Measures a subject against its threshold in one window, however few calls that has.

use std::time::Duration;

use trimtab_registry::name::GroupName;

use super::checks::{ERROR_RATE_THRESHOLD, NORMAL_ERROR_RATE_MAX};
use super::requests::{RequestWindow, ServiceRates, client_faults};
use super::{Finding, Subject};
use crate::outliers::OutlierAnalysis;
use crate::rate::{
    FAULT_ALARM_THRESHOLD, Fault, LATENCY_ALARM_THRESHOLD, Rate, SLOW_FRACTION, chernoff_bound,
};

/// Calls are clearly below a threshold if the probability is less than this that calls exactly at
/// the threshold would look as good.
const RECOVERY_ALPHA: f64 = 1e-3;

/// The calls that count against a subject, such as its failed or its slow ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct Excess {
    pub(super) rate: Rate,
    /// The highest fraction of such calls that gives no finding. `None` if the window has nothing
    /// to compare with.
    pub(super) threshold: Option<f64>,
}

impl Excess {
    /// Whether the calls are below the threshold. False without calls or without a threshold.
    pub(super) fn is_below(self) -> bool {
        self.rate.requests > 0 && Some(self.rate.fraction()) < self.threshold
    }

    pub(super) fn is_significantly_below(self) -> bool {
        self.is_below()
            && self.threshold.is_some_and(|threshold| {
                threshold >= 1.0
                    || chernoff_bound(self.rate.faults, self.rate.requests, threshold)
                        < RECOVERY_ALPHA
            })
    }
}

impl RequestWindow<'_> {
    pub(super) fn excess(&self, subject: &Subject) -> Excess {
        match subject {
            Subject::Service => self.failed_requests(),
            Subject::Faults(group, fault) => {
                let outlier_analysis = self.outlier_analysis(*fault);
                Excess {
                    rate: outlier_analysis.rate(group, &self.load_for(group)),
                    threshold: self
                        .lowest_fault_rate(group, &outlier_analysis)
                        .map(|(_, fraction)| FAULT_ALARM_THRESHOLD.above(fraction)),
                }
            }
            Subject::Successes(group) => Excess {
                rate: client_faults(&self.load_for(group)),
                threshold: self
                    .before_switch_to(group)
                    .map(|before| client_faults(&before.load).fraction().midpoint(1.0)),
            },
            Subject::Latency(group) => self.slow_requests(group),
            Subject::Instance(group, id, fault) => {
                let all = fault.rate(&self.load_for(group));
                let instance = self
                    .service
                    .instances
                    .get(group)
                    .and_then(|loads| loads.get(id));
                // A long window with few faults does not sum up its instances. The rate of the
                // whole group is used then.
                let Some(instance) = instance else {
                    return Excess {
                        rate: all,
                        threshold: Some(FAULT_ALARM_THRESHOLD.above(0.0)),
                    };
                };

                let rate = fault.rate(instance);
                let others = Rate {
                    requests: all.requests.saturating_sub(rate.requests),
                    faults: all.faults.saturating_sub(rate.faults),
                };
                Excess {
                    rate,
                    threshold: Some(FAULT_ALARM_THRESHOLD.above(others.fraction())),
                }
            }
        }
    }

    fn failed_requests(&self) -> Excess {
        let ServiceRates {
            all, unambiguous, ..
        } = self.service_rates();
        if unambiguous == all || unambiguous.fraction() >= ERROR_RATE_THRESHOLD {
            return Excess {
                rate: unambiguous,
                threshold: Some(ERROR_RATE_THRESHOLD),
            };
        }

        // Ambiguous failures, such as NOT_FOUND, may be normal for the service. So they count only
        // beyond the rate that the service had earlier.
        let earlier = self.service.earlier;
        let unusual = match earlier.requests {
            0 => NORMAL_ERROR_RATE_MAX,
            _ => FAULT_ALARM_THRESHOLD.above(earlier.fraction()),
        };
        Excess {
            rate: all,
            threshold: Some(unusual.clamp(ERROR_RATE_THRESHOLD, NORMAL_ERROR_RATE_MAX)),
        }
    }

    fn slow_requests(&self, group: &GroupName) -> Excess {
        let latencies = self.load_for(group).latencies;
        let limit = self.lowest_median(group).map(|(_, median)| {
            Duration::from_secs_f64(LATENCY_ALARM_THRESHOLD.above(1e3 * median.as_secs_f64()) / 1e3)
        });
        match limit {
            Some(limit) => Excess {
                rate: Rate {
                    requests: latencies.requests(),
                    faults: latencies.requests_from(limit),
                },
                threshold: Some(SLOW_FRACTION),
            },
            None => Excess {
                rate: Rate::default(),
                threshold: None,
            },
        }
    }

    /// The other release with the smallest part of faults, and that part.
    fn lowest_fault_rate(
        &self,
        group: &GroupName,
        outlier_analysis: &OutlierAnalysis<'_>,
    ) -> Option<(&GroupName, f64)> {
        self.others(group)
            .filter(|(_, load)| load.requests > 0)
            .map(|(other, load)| (other, outlier_analysis.rate(other, load).fraction()))
            .min_by(|(_, a), (_, b)| a.total_cmp(b))
    }

    /// The fastest of the releases that `group` is compared with, and its median latency.
    fn lowest_median(&self, group: &GroupName) -> Option<(&GroupName, Duration)> {
        let before = self
            .before_switch_to(group)
            .map(|before| (&before.group, &before.load));
        self.others(group)
            .chain(before)
            .filter_map(|(other, load)| Some((other, load.latencies.quantile(0.5)?)))
            .min_by_key(|(_, median)| *median)
    }

    /// The finding that a subject has not clearly recovered. `when` names the window of `excess`.
    pub(super) fn unrecovered(&self, subject: Subject, excess: Excess, when: &str) -> Finding {
        let fraction = excess.rate.percent();
        let requests = excess.rate.requests;
        let found = match &subject {
            Subject::Service => {
                format!(
                    "{fraction} of the {requests} calls to {} fail",
                    self.view.service
                )
            }
            Subject::Faults(group, fault) | Subject::Instance(group, _, fault) => {
                format!(
                    "{group} {} {fraction} of its {requests} calls",
                    fault.verb()
                )
            }
            Subject::Successes(group) => format!(
                "{group} {} {fraction} of its {requests} calls",
                Fault::Unsuccessful.verb()
            ),
            Subject::Latency(group) => {
                format!("{group} is slow in {fraction} of its {requests} calls")
            }
        };
        let threshold = 100.0 * excess.threshold.unwrap_or_default();

        let (better, suspect) = match &subject {
            Subject::Service | Subject::Instance(..) => (None, None),
            Subject::Faults(group, fault) => {
                let outlier_analysis = self.outlier_analysis(*fault);
                let better = self.lowest_fault_rate(group, &outlier_analysis);
                (better.map(|(other, _)| other), Some(group.clone()))
            }
            Subject::Successes(group) => (None, Some(group.clone())),
            Subject::Latency(group) => {
                let better = self.lowest_median(group).map(|(other, _)| other);
                (better, self.before_switch_to(group).map(|_| group.clone()))
            }
        };
        let only_release = match subject {
            Subject::Service => self.only_release(),
            _ => None,
        };

        Finding {
            message: format!("{found}{when}"),
            details: vec![format!("That is not yet clearly below {threshold:.1}%")],
            only_release,
            better: better.cloned(),
            suspect,
            is_recent: false,
            subject,
        }
    }
}
