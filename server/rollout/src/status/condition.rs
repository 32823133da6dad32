//! Picks the most important fact about a deploy.

use trimtab_proto::internal::v1::Diagnosis;
use trimtab_proto::v1::{Alarm, AlarmKind, DeployCondition, Severity};
use trimtab_registry::deploy::Analysis;
use trimtab_registry::rollout::{Cause, Halt, Phase, Rollout, Verdict};
use trimtab_registry::route::WHOLE;

use super::{Release, Situation, join_groups};
use crate::checkpoint::monitors_service;
use crate::signals::{ERROR_RATE, LATENCY, SUCCESS_RATE};

/// Something that is failing.
pub(super) struct Problem<'a> {
    pub(super) condition: DeployCondition,
    pub(super) summary: String,
    /// The evidence, if it comes from an alarm rather than canary analysis.
    pub(super) alarm: Option<&'a Alarm>,
}

/// An alarm, and the release in its service.
type ReleaseAlarm<'a> = (&'a Release<'a>, &'a Alarm);

impl Situation<'_> {
    /// Returns the deploy's most important problem, if it has one.
    pub(super) fn problem(&self) -> Option<Problem<'_>> {
        let (condition, source) = self.find_problem()?;
        let release = match (source, &self.releases[..]) {
            (Some((release, _)), _) | (None, [release]) => Some(release),
            (None, _) => None,
        };

        let (service, new, old) = match release {
            Some(release) => (
                release.service.name().to_string(),
                self.qualified(release, release.group),
                self.qualified(release, join_groups(&release.old)),
            ),
            None => (
                "A service".into(),
                "A new release".into(),
                "its old one".into(),
            ),
        };
        let mut summary = match condition {
            DeployCondition::EveryReleaseFailing => {
                format!("Every release of {service} is failing")
            }
            DeployCondition::NewReleaseWorse => format!("{new} is doing worse than {old}"),
            DeployCondition::OldReleaseWorse if release.is_none() => {
                "An old release is doing worse than its new one".into()
            }
            DeployCondition::OldReleaseWorse => format!("{old} is doing worse than {new}"),
            _ => format!("{service} is degraded"),
        };
        if self.diagnosis() == Diagnosis::StepBackDidNotHelp {
            summary += ", and stepping back hasn't helped";
        }

        Some(Problem {
            condition,
            summary,
            alarm: source.map(|(_, alarm)| alarm),
        })
    }

    /// Canary analysis says which release is at fault if it can. It misses an outage that is part
    /// of the baseline and is slower than alarms at high traffic, so those fill the gaps.
    fn find_problem(&self) -> Option<(DeployCondition, Option<ReleaseAlarm<'_>>)> {
        if let Some(source) = self.find_alarm(|_, alarm| alarm.affects_every_release) {
            return Some((DeployCondition::EveryReleaseFailing, Some(source)));
        }

        let from_analysis = match (self.diagnosis(), self.is_serving_control_worse()) {
            (Diagnosis::CanaryWorse, false) => Some(DeployCondition::NewReleaseWorse),
            (Diagnosis::CanaryWorse, true) | (Diagnosis::StepBackDidNotHelp, false) => {
                Some(DeployCondition::ServiceDegraded)
            }
            (_, true) => Some(DeployCondition::OldReleaseWorse),
            (Diagnosis::ServiceWorse | Diagnosis::Unspecified, false) => None,
        };
        if let Some(condition) = from_analysis {
            return Some((condition, None));
        }

        let blames_old = |release: &Release<'_>, alarm: &Alarm| {
            let mut old = release.old.iter();
            compares_releases(release, alarm) && old.any(|old| old.as_str() == alarm.group)
        };
        let blames_new = |release: &Release<'_>, alarm: &Alarm| {
            compares_releases(release, alarm) && release.group.as_str() == alarm.group
        };
        if let Some(source) = self.find_alarm(blames_new) {
            return Some((DeployCondition::NewReleaseWorse, Some(source)));
        }
        if let Some(source) = self.find_alarm(blames_old) {
            return Some((DeployCondition::OldReleaseWorse, Some(source)));
        }

        if self.diagnosis() == Diagnosis::ServiceWorse {
            return Some((DeployCondition::ServiceDegraded, None));
        }
        let source = self.find_alarm(|release, alarm| {
            alarm.kind() == AlarmKind::ServiceDown || super::blocks_teardown(alarm, release.group)
        })?;
        Some((DeployCondition::ServiceDegraded, Some(source)))
    }

    /// Returns the first matching alarm that the deploy could be responsible for.
    fn find_alarm(
        &self,
        matches: impl Fn(&Release<'_>, &Alarm) -> bool,
    ) -> Option<ReleaseAlarm<'_>> {
        let serving = |release: &&Release<'_>| self.is_current && release.weight() > 0;
        self.releases.iter().filter(serving).find_map(|release| {
            let alarm = self.alarms.iter().find(|alarm| {
                alarm.service == release.service.name().as_str()
                    && !self
                        .rollout
                        .is_some_and(|rollout| is_tolerated(alarm, rollout))
                    && matches(release, alarm)
            })?;
            Some((release, alarm))
        })
    }

    pub(super) fn diagnosis(&self) -> Diagnosis {
        match self.analyzed_rollout() {
            Some(_) => self.checkpoint.diagnosis(),
            None => Diagnosis::Unspecified,
        }
    }

    /// Returns whether canary analysis finds a control worse while it has traffic.
    pub(super) fn is_serving_control_worse(&self) -> bool {
        let services = self.checkpoint.services.iter();
        let mut analyses = services.flat_map(|service| &service.analysis);
        self.analyzed_rollout()
            .is_some_and(|rollout| !rollout.has_all_traffic())
            && analyses.any(|analysis| !analysis.control_problem.is_empty())
    }

    /// Returns the condition of a deploy that has no [`Problem`].
    pub(super) fn healthy_condition(&self) -> DeployCondition {
        let Some(rollout) = self.rollout else {
            let release = self.releases.first();
            return release.map_or(DeployCondition::Unspecified, recorded_condition);
        };

        let lacks_verdict = matches!(rollout.finding.cause, Cause::Operator | Cause::NoData);
        match (rollout.phase, rollout.halt) {
            (_, Some(Halt::Paused)) => DeployCondition::Paused,
            (_, Some(Halt::Held)) => DeployCondition::Held,
            (Phase::Starting, None) => DeployCondition::Waiting,
            (Phase::Climbing(_) | Phase::Baking, None) => {
                match self.checkpoint.progress().waits_for {
                    Some(_) => DeployCondition::Waiting,
                    None => DeployCondition::Progressing,
                }
            }
            // A suspected canary is still waiting for whatever made it step back.
            (Phase::SteppedBack(_) | Phase::OnTrial(_) | Phase::Returning(_), None) => {
                match super::explain(rollout, self.checkpoint).cause {
                    Cause::None | Cause::ServiceWorse => DeployCondition::Recovering,
                    _ => DeployCondition::Waiting,
                }
            }
            (Phase::Monitoring, None) if lacks_verdict => DeployCondition::NotAnalyzed,
            (Phase::Monitoring, None) if monitors_service(self.checkpoint) => {
                DeployCondition::Monitoring
            }
            (Phase::Monitoring, None) => DeployCondition::Passed,
            (Phase::Ended(ending), None) => match ending.verdict {
                Verdict::RolledBack => DeployCondition::RolledBack,
                Verdict::TakenOver => DeployCondition::TakenOver,
                Verdict::Completed | Verdict::Passed if !lacks_verdict => DeployCondition::Passed,
                Verdict::Completed | Verdict::Passed | Verdict::NotAnalyzed => {
                    DeployCondition::NotAnalyzed
                }
            },
        }
    }
}

/// Returns the condition according to the deploy record.
fn recorded_condition(release: &Release<'_>) -> DeployCondition {
    let service = release.service;
    let group = service.group(release.group);
    if release.weight() == 0 {
        return match group.and_then(|group| group.rolled_back_by.as_ref()) {
            Some(_) => DeployCondition::RolledBack,
            None => DeployCondition::TakenOver,
        };
    }

    match service.deploy().map(|deploy| deploy.analysis) {
        Some(Analysis::Passed) => DeployCondition::Passed,
        _ => DeployCondition::NotAnalyzed,
    }
}

/// Returns whether `alarm` compares two releases that are serving at the same time.
///
/// Without a split, it compares with the time before the switch, and anything could have started
/// failing since then.
fn compares_releases(release: &Release<'_>, alarm: &Alarm) -> bool {
    let is_about_release = matches!(
        alarm.kind(),
        AlarmKind::ReleaseHighErrorRate | AlarmKind::ReleaseHighLatency
    );
    is_about_release && alarm.likely_cause.is_empty() && release.weight() < WHOLE
}

/// Returns whether `alarm` is about a live rollout's canary, and the plan ignores the corresponding
/// signal or overrides its threshold.
pub fn is_tolerated(alarm: &Alarm, rollout: &Rollout) -> bool {
    let signals: &[&str] = match alarm.kind() {
        AlarmKind::ReleaseHighErrorRate => &[ERROR_RATE, SUCCESS_RATE],
        AlarmKind::ReleaseHighLatency => &[LATENCY],
        _ => return false,
    };
    let is_about_canary = rollout.canaries.iter().any(|canary| {
        canary.service.as_str() == alarm.service && canary.group.as_str() == alarm.group
    });

    let plan = &rollout.plan;
    let ignored = plan.ignore.iter().map(|rule| &rule.signal);
    let mut overridden = ignored.chain(plan.thresholds.iter().map(|threshold| &threshold.signal));
    rollout.is_live()
        && is_about_canary
        && overridden.any(|signal| signals.contains(&signal.as_str()))
}

pub(super) fn severity(condition: DeployCondition) -> Option<Severity> {
    match condition {
        DeployCondition::EveryReleaseFailing => Some(Severity::Critical),
        DeployCondition::NewReleaseWorse
        | DeployCondition::OldReleaseWorse
        | DeployCondition::ServiceDegraded
        | DeployCondition::Held
        | DeployCondition::RolledBack => Some(Severity::Error),
        DeployCondition::Recovering
        | DeployCondition::Paused
        | DeployCondition::NotAnalyzed
        | DeployCondition::TakenOver => Some(Severity::Warning),
        DeployCondition::Progressing
        | DeployCondition::Waiting
        | DeployCondition::Monitoring
        | DeployCondition::Passed
        | DeployCondition::Unspecified => None,
    }
}
