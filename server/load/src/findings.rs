//! Finds what is wrong with the calls of a service. Alarms and guards use the same findings.
//!
//! The same checks run in the last 10 seconds, and in windows of 1, 3 and 10 minutes. So a busy
//! service has its finding within seconds, and a quiet one when it has had enough calls. As in the
//! multi-window alerts of Google's SRE workbook, a long window raises a finding only while the
//! shorter ones are beyond the threshold too.
//!
//! A finding that has an alarm lasts until recent calls are clearly below its threshold. Otherwise
//! a rate near the threshold would page again and again.

mod checks;
mod excess;
mod requests;

use std::collections::BTreeSet;
use std::iter;
use std::time::Duration;

use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::view::ServiceView;

use self::excess::Excess;
use self::requests::{RequestWindow, Scope};
use crate::load::LOAD_WINDOW;
use crate::rate::{FAILURES_MIN, Fault};
use crate::recent_history::{LongWindows, Window};
use crate::service_load::ServiceLoad;
use crate::threshold::Threshold;

/// A long window raises a finding only if one of its faults is from this time.
const FAULT_AGE_MAX: Duration = Duration::from_secs(60);

/// The rise of the failures with which they have begun at a switch. The ratio is lower than that of
/// an alarm, because gRPC clients also report usual errors such as NOT_FOUND.
const SWITCH_INCREASE_THRESHOLD: Threshold = Threshold::new(1.5, 0.03);

/// What is known about the calls of one service.
#[derive(Clone, Copy, Debug)]
pub struct Evidence<'a> {
    /// The route and the instances of the service.
    pub view: &'a ServiceView,
    /// The calls to the service within [`LOAD_WINDOW`].
    pub recent: &'a ServiceLoad,
    /// The calls to the service in the last minutes.
    pub long: &'a LongWindows,
    /// Whether all of `recent` is from after the last change of the route. Otherwise the latencies
    /// of its groups are from different seconds.
    pub is_settled: bool,
    /// The findings about the service that have an alarm now.
    pub firing: &'a [FiringAlarm],
}

/// A finding that has an alarm.
#[derive(Clone, Debug)]
pub struct FiringAlarm {
    /// The kind of the finding's subject.
    pub kind: Kind,
    /// The group that the finding is about. It is not read for [`Kind::ServiceHighErrorRate`].
    pub group: Option<GroupName>,
    /// The time since the alarm began.
    pub age: Duration,
}

/// One problem.
#[derive(Clone, Debug)]
pub struct Finding {
    /// What is beyond its threshold.
    pub subject: Subject,
    /// One sentence with the numbers, without a final period.
    pub message: String,
    /// Further sentences, also without a final period.
    pub details: Vec<String>,
    /// The release that has had all calls, if the subject is [`Subject::Service`].
    pub only_release: Option<GroupName>,
    /// The better release with which the subject was compared.
    pub better: Option<GroupName>,
    /// The release whose rollback the numbers support: it is worse than another one, or the
    /// failures have begun with it.
    pub suspect: Option<GroupName>,
    /// Whether the last 10 seconds alone show the problem.
    pub is_recent: bool,
}

/// A value that has a threshold.
#[derive(Clone, Debug, PartialEq)]
pub enum Subject {
    /// The failed requests of the whole service.
    Service,
    /// The faults of a release, against those of another one.
    Faults(GroupName, Fault),
    /// The successes of a release, against those before the switch to it.
    Successes(GroupName),
    /// The latency of a release, against another one or against the time before the switch to it.
    Latency(GroupName),
    /// The faults of an instance, against the others of its release.
    Instance(GroupName, InstanceId, Fault),
}

/// The subjects that share one kind of alarm.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Kind {
    /// [`Subject::Faults`] and [`Subject::Successes`].
    ReleaseHighErrorRate,
    /// [`Subject::Instance`].
    InstanceHighErrorRate,
    /// [`Subject::Service`].
    ServiceHighErrorRate,
    /// [`Subject::Latency`].
    ReleaseHighLatency,
}

// === impl Evidence ===

impl Evidence<'_> {
    /// The findings about the service, and about the releases and instances that get calls. Causes
    /// come before their effects.
    pub fn findings(&self) -> Vec<Finding> {
        let scope = self.with_outliers(Scope::in_use(self.view, self.recent));
        let mut findings = self.scan_windows(&scope);
        findings.sort_by_key(|finding| finding.subject.kind());

        // If one instance explains the failures, a drain is the advice, and not a rollback.
        let is_explained = findings
            .iter()
            .any(|finding| finding.subject.kind() == Kind::InstanceHighErrorRate);
        for finding in &mut findings {
            if is_explained {
                finding.only_release = None;
            } else if finding.subject == Subject::Service && self.errors_started_at_switch(&scope) {
                finding.suspect.clone_from(&finding.only_release);
            }
        }
        findings
    }

    /// Whether the service has failed as it does now since the switch to its release, and far less
    /// before.
    fn errors_started_at_switch(&self, scope: &Scope) -> bool {
        let Some(around) = self.long.around_switch else {
            return false;
        };

        // The shortest window with enough failures says best how the service fails now.
        let long = self
            .long
            .all
            .iter()
            .map(|window| self.long_requests(scope, window));
        let now = iter::once(self.recent_requests(scope))
            .chain(long)
            .map(|requests| requests.service_rates().all)
            .find(|rate| rate.faults >= FAILURES_MIN);

        now.is_some_and(|now| {
            now.fraction() > SWITCH_INCREASE_THRESHOLD.above(around.before.fraction())
                && !now.is_significantly_above(around.after)
        })
    }

    /// The findings for a change of the weights, in which the `gaining` releases are compared only
    /// with the `losing` ones.
    pub fn findings_for_change(
        &self,
        gaining: Vec<GroupName>,
        losing: Vec<GroupName>,
    ) -> Vec<Finding> {
        let scope = self.with_outliers(Scope {
            evaluated: gaining,
            compared_with: Some(losing),
            outliers: BTreeSet::new(),
        });
        self.scan_windows(&scope)
    }

    /// Adds the outliers that any window proves, for any kind of fault.
    fn with_outliers(&self, scope: Scope) -> Scope {
        let long = self
            .long
            .comparable()
            .iter()
            .map(|window| self.long_requests(&scope, window));
        let outliers = iter::once(self.recent_requests(&scope))
            .chain(long)
            .flat_map(|requests| Fault::ALL.map(|fault| requests.outlier_analysis(fault)))
            .flat_map(|outlier_analysis| outlier_analysis.outliers)
            .map(|outlier| outlier.id)
            .collect();
        Scope { outliers, ..scope }
    }

    /// Collects the findings of the recent calls, then of the long windows, and last those that
    /// keep an alarm raised. The first finding about a subject is kept, so the shortest window
    /// wins.
    fn scan_windows(&self, scope: &Scope) -> Vec<Finding> {
        let mut findings = Vec::new();
        for finding in self.recent_requests(scope).findings() {
            add_if_new(&mut findings, finding);
        }

        let service_findings = self.long.all.iter().filter_map(|window| {
            let finding = self.long_requests(scope, window).service_error_finding()?;
            Some((window, finding))
        });
        let release_findings = self.long.comparable().iter().flat_map(|window| {
            let findings = self.long_requests(scope, window).comparisons();
            findings.into_iter().map(move |finding| (window, finding))
        });
        for (window, finding) in release_findings.chain(service_findings) {
            if self.still_applies(scope, &finding.subject, window.length) {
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

        for firing in self.firing {
            let mut subjects = firing.subjects().into_iter();
            if let Some(finding) =
                subjects.find_map(|subject| self.unrecovered(scope, subject, firing.age))
            {
                add_if_new(&mut findings, finding);
            }
        }
        findings
    }

    /// Whether the shorter windows agree with a finding of the window with this `length`.
    fn still_applies(&self, scope: &Scope, subject: &Subject, length: Duration) -> bool {
        let is_firing = self.firing.iter().any(|firing| firing.applies_to(subject));

        // A window without calls is below no threshold. Without this check, the faults of a
        // repaired incident would raise a new alarm as soon as the calls stop.
        let has_new_fault = self
            .excesses(scope, subject)
            .any(|(window, excess)| window <= FAULT_AGE_MAX && excess.rate.faults > 0);
        if !is_firing && !has_new_fault {
            return false;
        }

        let mut shorter = self
            .excesses(scope, subject)
            .take_while(|(shorter, _)| *shorter < length);
        shorter.all(|(_, excess)| {
            if is_firing {
                !excess.is_significantly_below()
            } else {
                !excess.is_below()
            }
        })
    }

    /// The finding that keeps an alarm of this `age` raised, because the calls are not clearly
    /// below the threshold yet. The alarm ends in any case when the longest window has too few
    /// faults for one.
    fn unrecovered(&self, scope: &Scope, subject: Subject, age: Duration) -> Option<Finding> {
        if subject
            .group()
            .is_some_and(|group| !scope.evaluated.contains(group))
        {
            return None;
        }

        let window = self.long.all.last()?;
        let requests = self.long_requests(scope, window);
        let longest = requests.excess(&subject);
        if longest.rate.faults < FAILURES_MIN || longest.threshold.is_none() {
            return None;
        }

        // Only the windows since the alarm began are checked. A longer window includes the healthy
        // time before the alarm, so a low rate in it would not show a recovery.
        let mut latest = None;
        for (length, excess) in self.excesses(scope, &subject) {
            if length > age.saturating_add(LOAD_WINDOW) {
                break;
            }
            let excess = Excess {
                threshold: excess.threshold.or(longest.threshold),
                ..excess
            };
            if excess.is_significantly_below() {
                return None;
            }
            latest = Some((length, excess));
        }

        let (length, excess) = latest
            .filter(|(_, excess)| excess.rate.faults > 0)
            .unwrap_or((window.length, longest));
        Some(requests.unrecovered(subject, excess, &window_suffix(length)))
    }

    /// The length of each window and the value of a subject in it, the shortest first.
    fn excesses<'a>(
        &'a self,
        scope: &'a Scope,
        subject: &'a Subject,
    ) -> impl Iterator<Item = (Duration, Excess)> {
        let windows = match subject {
            Subject::Service => &self.long.all,
            _ => self.long.comparable(),
        };
        iter::once(self.recent_requests(scope))
            .chain(
                windows
                    .iter()
                    .map(|window| self.long_requests(scope, window)),
            )
            .map(|requests| (requests.length, requests.excess(subject)))
    }

    fn recent_requests<'a>(&'a self, scope: &'a Scope) -> RequestWindow<'a> {
        RequestWindow {
            view: self.view,
            scope,
            service: self.recent,
            loads: &self.recent.groups,
            length: LOAD_WINDOW,
            is_long: false,
            is_settled: self.is_settled,
            before_switch: self.long.before_switch.as_ref(),
            solo: &self.long.solo,
        }
    }

    fn long_requests<'a>(&'a self, scope: &'a Scope, window: &'a Window) -> RequestWindow<'a> {
        RequestWindow {
            service: &window.load,
            loads: &window.load.groups,
            length: window.length,
            is_long: true,
            is_settled: true,
            ..self.recent_requests(scope)
        }
    }
}

/// A release or an instance has at most one finding of each kind.
fn add_if_new(findings: &mut Vec<Finding>, new: Finding) {
    let is_same = |known: &Finding| match (&known.subject, &new.subject) {
        (Subject::Instance(_, known, _), Subject::Instance(_, new, _)) => known == new,
        (known, new) => known.kind() == new.kind() && known.group() == new.group(),
    };
    if !findings.iter().any(is_same) {
        findings.push(new);
    }
}

fn window_suffix(length: Duration) -> String {
    match length.as_secs() {
        seconds @ ..120 => format!(", in the last {seconds} s"),
        seconds => format!(", in the last {} min", (seconds + 30) / 60),
    }
}

// === impl Subject ===

impl Subject {
    /// The kind of alarm that a finding about this subject raises.
    pub fn kind(&self) -> Kind {
        match self {
            Self::Service => Kind::ServiceHighErrorRate,
            Self::Faults(..) | Self::Successes(_) => Kind::ReleaseHighErrorRate,
            Self::Latency(_) => Kind::ReleaseHighLatency,
            Self::Instance(..) => Kind::InstanceHighErrorRate,
        }
    }

    /// The release that the subject belongs to. `None` for the whole service.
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

    /// The subjects that can keep the alarm raised. An alarm about an instance has none, because it
    /// does not say which instance is meant. So that alarm lasts only while a window still finds an
    /// outlier.
    fn subjects(&self) -> Vec<Subject> {
        match (self.kind, self.group.clone()) {
            (Kind::ServiceHighErrorRate, _) => vec![Subject::Service],
            (Kind::ReleaseHighErrorRate, Some(group)) => vec![
                Subject::Faults(group.clone(), Fault::Failure),
                Subject::Faults(group.clone(), Fault::Unsuccessful),
                Subject::Successes(group),
            ],
            (Kind::ReleaseHighLatency, Some(group)) => vec![Subject::Latency(group)],
            _ => Vec::new(),
        }
    }
}
