//! Measures a subject against its threshold in one window, however few calls that has.

use std::time::Duration;

use trimtab_registry::name::GroupName;

use super::checks::{FAILED_PART_ALARM, FAILED_PART_NORMAL_MAX};
use super::requests::{Requests, ServiceRates, client_faults};
use super::{Finding, Subject};
use crate::outliers::Diagnosis;
use crate::rate::{FAULTS_ALARM, Fault, LATENCY_ALARM, Rate, SLOW_PART, chance_bound};

/// Calls are clearly below a threshold if the probability is less than this that calls exactly at
/// the threshold would look as good.
const CHANCE_OF_RECOVERY: f64 = 1e-3;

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
        self.rate.requests > 0 && Some(self.rate.part()) < self.threshold
    }

    pub(super) fn is_clearly_below(self) -> bool {
        self.is_below()
            && self.threshold.is_some_and(|threshold| {
                threshold >= 1.0
                    || chance_bound(self.rate.faults, self.rate.requests, threshold)
                        < CHANCE_OF_RECOVERY
            })
    }
}

impl Requests<'_> {
    pub(super) fn excess(&self, subject: &Subject) -> Excess {
        match subject {
            Subject::Service => self.failed_requests(),
            Subject::Faults(group, fault) => {
                let diagnosis = self.diagnosis(*fault);
                Excess {
                    rate: diagnosis.rate(group, &self.load_of(group)),
                    threshold: self
                        .fewest_faults(group, &diagnosis)
                        .map(|(_, part)| FAULTS_ALARM.above(part)),
                }
            }
            Subject::Successes(group) => Excess {
                rate: client_faults(&self.load_of(group)),
                threshold: self
                    .before_switch_to(group)
                    .map(|before| client_faults(&before.load).part().midpoint(1.0)),
            },
            Subject::Latency(group) => self.slow_requests(group),
            Subject::Instance(group, id, fault) => {
                let all = fault.rate(&self.load_of(group));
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
                        threshold: Some(FAULTS_ALARM.above(0.0)),
                    };
                };

                let rate = fault.rate(instance);
                let others = Rate {
                    requests: all.requests.saturating_sub(rate.requests),
                    faults: all.faults.saturating_sub(rate.faults),
                };
                Excess {
                    rate,
                    threshold: Some(FAULTS_ALARM.above(others.part())),
                }
            }
        }
    }

    fn failed_requests(&self) -> Excess {
        let ServiceRates { all, certain, .. } = self.service_rates();
        if certain == all || certain.part() >= FAILED_PART_ALARM {
            return Excess {
                rate: certain,
                threshold: Some(FAILED_PART_ALARM),
            };
        }

        // Ambiguous failures, such as NOT_FOUND, may be normal for the service. So they count only
        // beyond the rate that the service had earlier.
        let earlier = self.service.earlier;
        let unusual = match earlier.requests {
            0 => FAILED_PART_NORMAL_MAX,
            _ => FAULTS_ALARM.above(earlier.part()),
        };
        Excess {
            rate: all,
            threshold: Some(unusual.clamp(FAILED_PART_ALARM, FAILED_PART_NORMAL_MAX)),
        }
    }

    fn slow_requests(&self, group: &GroupName) -> Excess {
        let latencies = self.load_of(group).latencies;
        let limit = self.lowest_median(group).map(|(_, median)| {
            Duration::from_secs_f64(LATENCY_ALARM.above(1e3 * median.as_secs_f64()) / 1e3)
        });
        match limit {
            Some(limit) => Excess {
                rate: Rate {
                    requests: latencies.requests(),
                    faults: latencies.requests_from(limit),
                },
                threshold: Some(SLOW_PART),
            },
            None => Excess {
                rate: Rate::default(),
                threshold: None,
            },
        }
    }

    /// The other release with the smallest part of faults, and that part.
    fn fewest_faults(
        &self,
        group: &GroupName,
        diagnosis: &Diagnosis<'_>,
    ) -> Option<(&GroupName, f64)> {
        self.others(group)
            .filter(|(_, load)| load.requests > 0)
            .map(|(other, load)| (other, diagnosis.rate(other, load).part()))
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
        let part = excess.rate.percent();
        let requests = excess.rate.requests;
        let found = match &subject {
            Subject::Service => {
                format!(
                    "{part} of the {requests} calls to {} fail",
                    self.view.service
                )
            }
            Subject::Faults(group, fault) | Subject::Instance(group, _, fault) => {
                format!("{group} {} {part} of its {requests} calls", fault.verb())
            }
            Subject::Successes(group) => format!(
                "{group} {} {part} of its {requests} calls",
                Fault::NoSuccess.verb()
            ),
            Subject::Latency(group) => format!("{group} is slow in {part} of its {requests} calls"),
        };
        let threshold = 100.0 * excess.threshold.unwrap_or_default();

        let (better, suspect) = match &subject {
            Subject::Service | Subject::Instance(..) => (None, None),
            Subject::Faults(group, fault) => {
                let diagnosis = self.diagnosis(*fault);
                let better = self.fewest_faults(group, &diagnosis);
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
