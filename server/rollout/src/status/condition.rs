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
    pub(super) evidence: Evidence<'a>,
}

/// Where a problem was seen.
#[derive(Clone, Copy, Default)]
pub(super) struct Evidence<'a> {
    /// The release in the affected service, if that's known.
    pub(super) release: Option<&'a Release<'a>>,
    /// `None` if canary analysis found the problem.
    pub(super) alarm: Option<&'a Alarm>,
}

impl Situation<'_> {
    /// Returns the deploy's most important problem, if it has one.
    pub(super) fn problem(&self) -> Option<Problem<'_>> {
        let (condition, evidence) = self.find_problem()?;
        let release = match &self.releases[..] {
            [release] => Some(release),
            _ => evidence.release,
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
            DeployCondition::OldReleaseWorse => format!("{old} is doing worse than {new}"),
            _ => format!("{service} is degraded"),
        };
        if self.diagnosis() == Diagnosis::StepBackDidNotHelp {
            summary += ", and stepping back hasn't helped";
        }

        Some(Problem {
            condition,
            summary,
            evidence,
        })
    }

    /// Canary analysis says which release is at fault if it can. It misses an outage that is part
    /// of the baseline and is slower than alarms at high traffic, so those fill the gaps.
    fn find_problem(&self) -> Option<(DeployCondition, Evidence<'_>)> {
        if let Some(evidence) = self.find_alarm(|_, alarm| alarm.affects_every_release) {
            return Some((DeployCondition::EveryReleaseFailing, evidence));
        }

        let diagnosis = self.diagnosis();
        let worse_control = self.worse_serving_control().map(|release| Evidence {
            release: Some(release),
            alarm: None,
        });
        if diagnosis == Diagnosis::StepBackDidNotHelp && worse_control.is_none() {
            // At the first step, the canary often has too few requests for an alarm to include it.
            let errors = self.find_alarm(|_, alarm| alarm.kind() == AlarmKind::HighErrorRate);
            return Some(match errors {
                Some(evidence) => (DeployCondition::EveryReleaseFailing, evidence),
                None => (DeployCondition::ServiceDegraded, Evidence::default()),
            });
        }

        let against_new = match diagnosis {
            Diagnosis::CanaryWorse => Some(Evidence::default()),
            _ => self.find_alarm(|release, alarm| {
                compares_releases(release, alarm) && release.group.as_str() == alarm.group
            }),
        };
        let against_old = worse_control.or_else(|| {
            self.find_alarm(|release, alarm| {
                let mut old = release.old.iter();
                compares_releases(release, alarm) && old.any(|old| old.as_str() == alarm.group)
            })
        });
        match (against_new, against_old) {
            (Some(new), None) => return Some((DeployCondition::NewReleaseWorse, new)),
            (None, Some(old)) => return Some((DeployCondition::OldReleaseWorse, old)),
            (Some(new), Some(_)) => return Some((DeployCondition::ServiceDegraded, new)),
            (None, None) => {}
        }

        let from_alarm = self.find_alarm(|release, alarm| {
            alarm.kind() == AlarmKind::ServiceDown || super::blocks_teardown(alarm, release.group)
        });
        let from_analysis = (diagnosis == Diagnosis::ServiceWorse).then(Evidence::default);
        Some((
            DeployCondition::ServiceDegraded,
            from_alarm.or(from_analysis)?,
        ))
    }

    /// Returns the first matching alarm that the deploy could be responsible for.
    fn find_alarm(&self, matches: impl Fn(&Release<'_>, &Alarm) -> bool) -> Option<Evidence<'_>> {
        // A deploy is over once there is nothing to go back to, however recent it is.
        let is_live = self.rollout.is_some_and(Rollout::is_live);
        let mut suspects = self.current_releases().filter(|release| {
            release.weight() > 0 && (is_live || release.service.rollback_weights().is_some())
        });

        suspects.find_map(|release| {
            let alarm = self.alarms.iter().find(|alarm| {
                alarm.service == release.service.name().as_str()
                    && !self
                        .rollout
                        .is_some_and(|rollout| is_tolerated(alarm, rollout))
                    && matches(release, alarm)
            })?;
            Some(Evidence {
                release: Some(release),
                alarm: Some(alarm),
            })
        })
    }

    pub(super) fn diagnosis(&self) -> Diagnosis {
        match self.analyzed_rollout() {
            Some(_) => self.checkpoint.diagnosis(),
            None => Diagnosis::Unspecified,
        }
    }

    /// Returns a release whose control has traffic, and is worse according to canary analysis.
    pub(super) fn worse_serving_control(&self) -> Option<&Release<'_>> {
        let rollout = self.analyzed_rollout()?;
        if rollout.has_all_traffic() {
            return None;
        }

        let mut services = rollout.canaries.iter().zip(&self.checkpoint.services);
        let (canary, _) = services.find(|(_, service)| {
            let analysis = service.analysis.as_ref();
            analysis.is_some_and(|analysis| !analysis.control_problem.is_empty())
        })?;
        let mut releases = self.releases.iter();
        releases.find(|release| *release.service.name() == canary.service)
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
