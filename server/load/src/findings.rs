//! Detects elevated error rates and latency. Alarms and guards share these findings.
//!
//! The same checks run over the last 10 seconds and the last 1, 3 and 10 minutes, so a problem is
//! detected within seconds on a busy service and as soon as there is enough data on a low-traffic
//! one. As with the multiwindow alerts in Google's SRE workbook, a long window only produces a
//! finding while the shorter windows exceed the threshold too.
//!
//! Once an alarm fires, its finding persists until the rate is significantly below the threshold.
//! This hysteresis keeps a borderline rate from paging repeatedly.

mod checks;
mod excess;
mod remainders;
mod requests;

use std::iter;
use std::time::Duration;

use trimtab_registry::instance::Status;
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::view::ServiceView;

use self::excess::Excess;
use self::requests::{RequestWindow, Scope};
use crate::load::LOAD_WINDOW;
use crate::outliers::{Comparison, Outlier};
use crate::rate::{FAILURES_MIN, Fault, Rate};
use crate::recent_history::{LongWindows, Window};
use crate::service_load::ServiceLoad;
use crate::threshold::Threshold;

/// A long window only produces a new finding if its latest fault is at most this old.
const FAULT_AGE_MAX: Duration = Duration::from_secs(60);

/// How much the error rate must rise for the errors to be attributed to a switch.
///
/// gRPC clients also report routine errors such as NOT_FOUND, which inflate the rate before the
/// switch. This threshold therefore uses a lower ratio than the alarm threshold does.
const SWITCH_INCREASE_THRESHOLD: Threshold = Threshold::new(1.5, 0.03);

/// The inputs from which one service's findings are computed.
#[derive(Clone, Copy, Debug)]
pub struct Evidence<'a> {
    /// The service's route and instances.
    pub view: &'a ServiceView,
    /// Traffic in the last [`LOAD_WINDOW`].
    pub recent: &'a ServiceLoad,
    /// Traffic in the last 1, 3 and 10 minutes.
    pub long: &'a LongWindows,
    /// Whether `recent` lies entirely after the last route change. If it doesn't, the groups'
    /// latencies cover different periods and aren't comparable.
    pub is_settled: bool,
    /// The service's active alarms.
    pub firing: &'a [FiringAlarm],
}

/// An active alarm raised by an earlier finding.
#[derive(Clone, Debug)]
pub struct FiringAlarm {
    /// The kind of alarm.
    pub kind: FindingKind,
    /// The affected group. Ignored for [`FindingKind::ServiceHighErrorRate`].
    pub group: Option<GroupName>,
    /// Time since the alarm fired.
    pub age: Duration,
}

/// A detected problem.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The measurement that exceeded its threshold.
    pub subject: Subject,
    /// One-sentence summary with the measured values and no final period.
    pub message: String,
    /// Supporting sentences, also without final periods.
    pub details: Vec<String>,
    /// For [`Subject::Service`], the release that served all of the traffic, if there is one.
    pub only_release: Option<GroupName>,
    /// For [`Subject::Service`], whether several releases have traffic and all fail alike.
    pub affects_every_release: bool,
    /// The healthier release that the subject was compared with.
    pub better: Option<GroupName>,
    /// The release to consider rolling back. Either it performs worse than another release, or the
    /// problem started after it took over the traffic.
    pub suspect: Option<GroupName>,
    /// For [`Subject::Instance`], whether the service has a high error rate that outliers don't
    /// explain.
    pub is_secondary: bool,
    /// Whether the last 10 seconds are enough to show the problem.
    pub is_recent: bool,
}

/// A measurement that is checked against a threshold.
#[derive(Clone, Debug, PartialEq)]
pub enum Subject {
    /// The service-wide error rate.
    Service,
    /// A release's fault rate, compared with another release's.
    Faults(GroupName, Fault),
    /// A release's success rate, compared with the rate before the switch.
    Successes(GroupName),
    /// A release's latency, compared with another release's or with the latency before the switch.
    Latency(GroupName),
    /// An instance's fault rate, compared with the rest of its release.
    Instance(GroupName, InstanceId, Fault),
}

/// The kind of alarm that a finding raises.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum FindingKind {
    /// Raised for [`Subject::Faults`] and [`Subject::Successes`].
    ReleaseHighErrorRate,
    /// Raised for [`Subject::Instance`].
    InstanceHighErrorRate,
    /// Raised for [`Subject::Service`].
    ServiceHighErrorRate,
    /// Raised for [`Subject::Latency`].
    ReleaseHighLatency,
}

// === impl Evidence ===

impl Evidence<'_> {
    /// Returns the findings for the service and for the releases and instances receiving traffic.
    ///
    /// Causes are ordered before their symptoms.
    pub fn findings(&self) -> Vec<Finding> {
        let scope = Scope::in_use(self.view, self.recent, self.outliers());
        let mut findings = self.scan_windows(&scope);
        findings.sort_by_key(|finding| finding.subject.kind());

        let has_finding = |kind| {
            findings
                .iter()
                .any(|finding| finding.subject.kind() == kind)
        };
        if !has_finding(FindingKind::ServiceHighErrorRate) {
            return findings;
        }

        // When outliers account for the errors, advise a drain instead of a rollback. An outlier
        // can last for days with hardly any traffic, so don't assume that it does.
        let has_instance_finding = has_finding(FindingKind::InstanceHighErrorRate);
        let window = self
            .recent_then_long_windows(&scope, &self.long.all)
            .find(|window| window.service_rates().all.faults >= FAILURES_MIN)
            .filter(|_| has_instance_finding);
        let is_explained_by =
            |outliers| window.is_some_and(|window| window.is_explained_by(outliers));
        let is_release_excused = is_explained_by(&scope.excused);
        let is_explained = is_explained_by(&scope.outliers);
        for finding in &mut findings {
            match finding.subject {
                Subject::Service if is_release_excused => finding.only_release = None,
                Subject::Service => {
                    finding.suspect = self.release_worse_since_switch(&scope).cloned();
                }
                Subject::Instance(..) => finding.is_secondary = !is_explained,
                Subject::Faults(..) | Subject::Successes(_) | Subject::Latency(_) => {}
            }
        }
        findings
    }

    /// Returns the service's faulty instances.
    pub fn outliers(&self) -> Vec<Outlier> {
        self.long.outliers.with_recent(self.view, self.recent)
    }

    /// Returns the release that took over all traffic in the last hour, if its error rate is well
    /// above that of the releases it replaced.
    fn release_worse_since_switch(&self, scope: &Scope) -> Option<&GroupName> {
        let release = self.view.route.weights.only()?;
        let threshold = SWITCH_INCREASE_THRESHOLD.above(self.long.old_error_rate?.fraction());

        // Estimate the current error rate from the shortest window that has enough errors.
        let current = self
            .recent_then_long_windows(scope, &self.long.all)
            .map(|window| Rate::from_requests(&window.load_for(release)))
            .find(|rate| rate.faults >= FAILURES_MIN)?;
        (current.fraction() > threshold).then_some(release)
    }

    /// Returns the findings relevant to a proposed weight change.
    ///
    /// Releases that are `gaining` traffic are only compared with those `losing` it.
    pub fn findings_for_change(
        &self,
        gaining: Vec<GroupName>,
        losing: Vec<GroupName>,
    ) -> Vec<Finding> {
        let scope = Scope::new(self.view, gaining, Some(losing), self.outliers());
        self.scan_windows(&scope)
    }

    /// Reports the outliers that callers can still send traffic to.
    fn outlier_findings(&self, scope: &Scope) -> Vec<Finding> {
        let in_service = scope.outliers.iter().filter(|outlier| {
            let instance = self.view.instances.get(&outlier.id);
            let is_ready = instance.is_some_and(|instance| instance.status() == Status::Ready);
            is_ready && scope.evaluated.contains(&outlier.group)
        });

        let findings = in_service.map(|outlier| {
            let Outlier {
                group, id, fault, ..
            } = outlier;
            let Comparison { instance, peers } = outlier.counts;
            let message = format!(
                "instance {id} has {} of {} across {} requests, compared with {} for the rest of \
                 {group}",
                fault.rate_phrase(),
                instance.percent(),
                instance.requests,
                peers.percent(),
            );
            Finding {
                is_recent: false,
                ..Finding::new(
                    Subject::Instance(group.clone(), id.clone(), *fault),
                    message,
                )
            }
        });
        findings.collect()
    }

    /// Collects findings from outliers, the recent window, the long windows and active alarms.
    ///
    /// Only the first finding for each subject is kept, so the shortest window wins.
    fn scan_windows(&self, scope: &Scope) -> Vec<Finding> {
        let mut findings = self.outlier_findings(scope);
        for finding in self.recent_window(scope).findings() {
            add_if_new(&mut findings, finding);
        }

        let service_findings = self.long.all.iter().filter_map(|window| {
            let finding = self.long_window(scope, window).service_error_finding()?;
            Some((window, finding))
        });
        let release_findings = self.long.comparable().iter().flat_map(|window| {
            let findings = self.long_window(scope, window).comparison_findings();
            findings.into_iter().map(move |finding| (window, finding))
        });
        for (window, finding) in release_findings.chain(service_findings) {
            if self.is_confirmed(scope, &finding.subject, window.length) {
                let message = format!("{}{}", finding.message, window_suffix(window.length));
                add_if_new(
                    &mut findings,
                    Finding {
                        message,
                        is_recent: false,
                        ..finding
                    },
                );
            }
        }

        for alarm in self.firing {
            let mut subjects = alarm.subjects().into_iter();
            if let Some(finding) =
                subjects.find_map(|subject| self.unrecovered_finding(scope, subject, alarm.age))
            {
                add_if_new(&mut findings, finding);
            }
        }
        findings
    }

    /// Returns whether the windows shorter than `window_length` confirm a finding about `subject`.
    fn is_confirmed(&self, scope: &Scope, subject: &Subject, window_length: Duration) -> bool {
        let is_firing = self.firing.iter().any(|alarm| alarm.applies_to(subject));

        // Require a recent fault before firing a new alarm. An empty window never counts as below
        // the threshold, so errors from a resolved incident would otherwise fire an alarm as soon
        // as traffic stopped.
        let has_new_fault = self
            .excesses(scope, subject)
            .any(|(length, excess)| length <= FAULT_AGE_MAX && excess.rate.faults > 0);
        if !is_firing && !has_new_fault {
            return false;
        }

        let mut shorter_windows = self
            .excesses(scope, subject)
            .take_while(|(length, _)| *length < window_length);
        shorter_windows.all(|(_, excess)| {
            if is_firing {
                !excess.is_significantly_below()
            } else {
                !excess.is_below()
            }
        })
    }

    /// Returns a finding that keeps an alarm firing until its rate is significantly below the
    /// threshold.
    ///
    /// The alarm also resolves once the longest window has fewer than `FAILURES_MIN` faults.
    fn unrecovered_finding(
        &self,
        scope: &Scope,
        subject: Subject,
        age: Duration,
    ) -> Option<Finding> {
        if subject
            .group()
            .is_some_and(|group| !scope.evaluated.contains(group))
        {
            return None;
        }

        let longest_window = self.long_window(scope, self.long.all.last()?);
        let overall_excess = longest_window.excess(&subject);
        if overall_excess.rate.faults < FAILURES_MIN || overall_excess.threshold.is_none() {
            return None;
        }

        // Skip windows that reach back before the alarm fired. They include healthy traffic, so a
        // low rate wouldn't indicate recovery.
        let mut since_alarm = None;
        for (length, excess) in self.excesses(scope, &subject) {
            if length > age.saturating_add(LOAD_WINDOW) {
                break;
            }
            let excess = Excess {
                threshold: excess.threshold.or(overall_excess.threshold),
                ..excess
            };
            if excess.is_significantly_below() {
                return None;
            }
            since_alarm = Some((length, excess));
        }

        let (length, excess) = since_alarm
            .filter(|(_, excess)| excess.rate.faults > 0)
            .unwrap_or((longest_window.length, overall_excess));
        Some(longest_window.unrecovered_finding(subject, excess, &window_suffix(length)))
    }

    /// Returns each window's length and its measurement of `subject`, shortest window first.
    fn excesses<'a>(
        &'a self,
        scope: &'a Scope,
        subject: &'a Subject,
    ) -> impl Iterator<Item = (Duration, Excess)> {
        let windows = match subject {
            Subject::Service => &self.long.all,
            Subject::Faults(..)
            | Subject::Successes(_)
            | Subject::Latency(_)
            | Subject::Instance(..) => self.long.comparable(),
        };
        self.recent_then_long_windows(scope, windows)
            .map(|window| (window.length, window.excess(subject)))
    }

    fn recent_then_long_windows<'a>(
        &'a self,
        scope: &'a Scope,
        windows: &'a [Window],
    ) -> impl Iterator<Item = RequestWindow<'a>> {
        let long_windows = windows
            .iter()
            .map(move |window| self.long_window(scope, window));
        iter::once(self.recent_window(scope)).chain(long_windows)
    }

    fn recent_window<'a>(&'a self, scope: &'a Scope) -> RequestWindow<'a> {
        RequestWindow {
            view: self.view,
            scope,
            service: self.recent,
            loads: &self.recent.groups,
            length: LOAD_WINDOW,
            is_long: false,
            is_settled: self.is_settled,
            before_switch: self.long.before_switch.as_ref(),
        }
    }

    fn long_window<'a>(&'a self, scope: &'a Scope, window: &'a Window) -> RequestWindow<'a> {
        RequestWindow {
            service: &window.load,
            loads: &window.load.groups,
            length: window.length,
            is_long: true,
            is_settled: true,
            ..self.recent_window(scope)
        }
    }
}

/// Adds a finding unless its release already has one of the same kind.
fn add_if_new(findings: &mut Vec<Finding>, new: Finding) {
    let is_same = |finding: &Finding| {
        finding.subject.kind() == new.subject.kind()
            && finding.subject.group() == new.subject.group()
    };
    if !findings.iter().any(is_same) {
        findings.push(new);
    }
}

fn window_suffix(length: Duration) -> String {
    match length.as_secs() {
        seconds @ ..120 => format!(" (last {seconds} s)"),
        seconds => format!(" (last {} min)", (seconds + 30) / 60),
    }
}

// === impl Subject ===

impl Subject {
    /// Returns the kind of alarm raised for this subject.
    pub fn kind(&self) -> FindingKind {
        match self {
            Self::Service => FindingKind::ServiceHighErrorRate,
            Self::Faults(..) | Self::Successes(_) => FindingKind::ReleaseHighErrorRate,
            Self::Latency(_) => FindingKind::ReleaseHighLatency,
            Self::Instance(..) => FindingKind::InstanceHighErrorRate,
        }
    }

    /// Returns the affected release, or `None` for a service-wide subject.
    pub fn group(&self) -> Option<&GroupName> {
        match self {
            Self::Service => None,
            Self::Faults(group, _)
            | Self::Successes(group)
            | Self::Latency(group)
            | Self::Instance(group, ..) => Some(group),
        }
    }
}

// === impl FiringAlarm ===

impl FiringAlarm {
    fn applies_to(&self, subject: &Subject) -> bool {
        self.kind == subject.kind()
            && subject
                .group()
                .is_none_or(|group| self.group.as_ref() == Some(group))
    }

    /// Returns the subjects that can keep this alarm firing.
    ///
    /// The list is empty for an instance alarm, which lasts as long as the instance is an outlier.
    fn subjects(&self) -> Vec<Subject> {
        match (self.kind, self.group.clone()) {
            (FindingKind::ServiceHighErrorRate, _) => vec![Subject::Service],
            (FindingKind::ReleaseHighErrorRate, Some(group)) => vec![
                Subject::Faults(group.clone(), Fault::Failure),
                Subject::Faults(group.clone(), Fault::Unsuccessful),
                Subject::Successes(group),
            ],
            (FindingKind::ReleaseHighLatency, Some(group)) => vec![Subject::Latency(group)],
            (FindingKind::InstanceHighErrorRate, _) | (_, None) => Vec::new(),
        }
    }
}
