//! The facts that the decision table reads.

use trimtab_load::causes::{LikelyCause, RecentChange};
use trimtab_proto::internal::v1::{Diagnosis, Incidents, RolloutFinding, StepProgress};
use trimtab_registry::rollout::{Cause, IfHeld, Phase, Rollout};

use super::Action;
use super::expectations::allows;
use crate::assessment::Classification;
use crate::finding::{Finding, NoData, Service};
use crate::health::Condition;
use crate::reason::{Clause, Reason};
use crate::sides::Sides;
use crate::signals::SERVICE;
use crate::status::next_move::Expected;
use crate::step::{FAIR_COMPARISON, SETTLING, Stage, Step};

/// Analysis results for one service.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) signals: Vec<(Classification, Reason)>,
    /// Set if the control is the worse release, which makes a rollback unsafe.
    pub(crate) worse_control: Option<Reason>,
    /// Set if one caller's own reports show that the canary is worse.
    pub(crate) worse_for_caller: Option<Reason>,
    pub(crate) conditions: Sides<Condition>,
}

/// A dependency that is the likely cause of a service's errors.
#[derive(Debug)]
pub(crate) struct Dependency {
    pub(crate) cause: LikelyCause,
    /// The dependency's latest change, if it was made around the time its alarm fired.
    pub(crate) change: Option<RecentChange>,
}

/// Inputs to the decision table. Durations are counts of analysis intervals.
pub(crate) struct Inputs<'a> {
    pub(crate) rollout: &'a Rollout,
    /// The current step, or `None` before the first step.
    pub(crate) step: Option<Step>,
    pub(crate) services: Vec<&'a Findings>,
    /// Whether the step's planned duration has elapsed.
    pub(crate) is_overdue: bool,
    /// Whether the step has had enough intervals with traffic.
    pub(crate) is_complete: bool,
    /// Intervals with traffic until the step is complete.
    pub(crate) intervals_left: u32,
    /// Intervals until this leader has observed a minute of traffic in this step, or five minutes
    /// have elapsed.
    pub(crate) until_minute_of_data: u32,
    /// Whether polling callers have yet to pick up this step's weights.
    pub(crate) awaits_callers: bool,
    pub(crate) dependency: Option<&'a Dependency>,
    pub(crate) progress: &'a StepProgress,
    pub(crate) incidents: &'a Incidents,
    /// Whether every service has a baseline.
    pub(crate) has_baseline: bool,
    /// Whether the controls have enough capacity for all traffic.
    pub(crate) has_control_capacity: bool,
    /// Whether `replace-fleet` has stopped too much of a control for traffic to move back.
    pub(crate) is_fleet_too_small: bool,
    /// Returns the reason the registry would reject an action, if any.
    pub(crate) blocker: &'a dyn Fn(Action) -> Option<Reason>,
}

impl Findings {
    /// Returns the reason given by the first signal with this classification.
    pub(crate) fn find(&self, classification: Classification) -> Option<Reason> {
        self.signals
            .iter()
            .find(|(result, _)| *result == classification)
            .map(|(_, reason)| reason.clone())
    }

    /// Returns whether the control alone is degrading the service, in which case advancing helps.
    fn is_control_the_cause(&self) -> bool {
        self.worse_control.is_some() && self.conditions.control == Condition::Failing
    }

    pub(super) fn canary_looks_worse(&self) -> bool {
        self.conditions.canary > self.conditions.control
    }

    /// Returns whether a step back could do harm, even if there's no proof of a worse control.
    ///
    /// At low traffic, a broken control degrades the service long before the difference from the
    /// canary is significant. In a healthy service, a degraded control is probably just noise.
    pub(super) fn control_looks_worse(&self) -> bool {
        let Sides { canary, control } = self.conditions;
        let is_service_worse = self.find(Classification::ServiceWorse).is_some();
        control > canary && (control > Condition::Degraded || is_service_worse)
    }
}

impl Inputs<'_> {
    /// Returns the reason given by the first signal with this classification.
    ///
    /// Skips a service if its control alone is degrading it. That service's signals would make the
    /// rollout wait, leaving traffic on the broken control.
    pub(crate) fn find(&self, classification: Classification) -> Option<Reason> {
        self.services
            .iter()
            .filter(|service| !service.is_control_the_cause())
            .find_map(|service| service.find(classification))
    }

    pub(crate) fn worse_control(&self) -> Option<Reason> {
        self.services
            .iter()
            .find_map(|service| service.worse_control.clone())
    }

    /// Returns the stored reason for the last step back, or for undoing it.
    pub(super) fn step_back_reason(&self, cause: Cause) -> Reason {
        Reason::new(cause, Clause::Stored(self.stored_reason()))
    }

    pub(super) fn stored_reason(&self) -> RolloutFinding {
        self.incidents.step_back_reason.clone().unwrap_or_default()
    }

    /// Returns what the latest interval says about the releases, given the table's `reason`.
    pub(crate) fn diagnosis(&self, reason: &Reason) -> Diagnosis {
        let signals = || self.services.iter().flat_map(|service| &service.signals);
        let mut findings = signals().flat_map(|(_, reason)| reason.findings());
        let is_canary_worse = signals()
            .any(|(classification, _)| *classification >= Classification::WorseUnderLoad)
            || findings.any(|(_, finding)| {
                matches!(finding, Finding::Service(Service::OnlyCanaryFails(_)))
            });
        let is_service_worse = signals().any(|(classification, _)| {
            matches!(
                classification,
                Classification::ServiceWorse | Classification::ServiceUnstable
            )
        });

        // A trial follows a verdict against the canary. If the service is degraded during it, the
        // control may be failing too.
        let is_on_trial = matches!(self.rollout.phase, Phase::OnTrial(_));
        if is_canary_worse || (is_on_trial && !is_service_worse) {
            Diagnosis::CanaryWorse
        } else if reason.clauses.contains(&Clause::StepBackDidNotHelp) {
            Diagnosis::StepBackDidNotHelp
        } else if is_service_worse {
            Diagnosis::ServiceWorse
        } else {
            Diagnosis::Unspecified
        }
    }

    /// Returns whether `reason` is about a traffic source or baseline that waiting won't provide.
    pub(crate) fn lacks_data(&self, reason: &Reason) -> bool {
        let signals = self.services.iter().flat_map(|service| &service.signals);
        let mut findings = signals.flat_map(|(_, reason)| reason.findings());
        let has_no_source = findings
            .any(|(_, finding)| matches!(finding, Finding::NoData(NoData::NoTrafficSource(_))));
        reason.clauses.contains(&Clause::BaselineRequired)
            || (matches!(reason.cause, Cause::Analysis | Cause::CanarySuspected) && has_no_source)
    }

    /// Returns what happens when a wait for `cause` times out after `intervals`.
    pub(crate) fn expected_hold(&self, cause: Cause, intervals: Option<u32>) -> Expected {
        if self.rollout.is_held() || !self.rollout.is_live() {
            Expected::Nothing
        } else if self.prefers_rollback_to_hold(cause) && allows(self, Action::RollBack) {
            Expected::RollBackInsteadOfHold(intervals)
        } else {
            Expected::Hold(intervals)
        }
    }

    pub(super) fn until_fair_comparison(&self) -> u32 {
        FAIR_COMPARISON.saturating_sub(self.progress.elapsed_intervals)
    }

    pub(super) fn stage(&self) -> Option<Stage> {
        self.step.map(|step| step.stage)
    }

    pub(super) fn is_stepped_back(&self) -> bool {
        self.rollout.phase.detour().is_some()
    }

    pub(super) fn has_degraded_canary(&self) -> bool {
        self.any_service(|service| service.conditions.canary > Condition::Healthy)
    }

    pub(super) fn any_service(&self, predicate: impl Fn(&Findings) -> bool) -> bool {
        self.services.iter().copied().any(predicate)
    }

    /// Returns whether the service and its canaries have been healthy for `SETTLING` intervals.
    ///
    /// At low traffic, the service can pass for lack of evidence, so a canary must be within the
    /// thresholds whether or not an excess would be significant.
    pub(super) fn has_recovered(&self) -> bool {
        let ignores_baseline = self.rollout.overruled.contains(&Cause::ServiceWorse)
            || self.rollout.plan.ignores(SERVICE);
        self.incidents.healthy_intervals >= SETTLING
            && (ignores_baseline || !self.has_degraded_canary())
    }

    /// Returns whether the controls can be trusted with all traffic.
    ///
    /// They can't if they've lost capacity, struggled in a step back, or been idle.
    pub(super) fn is_control_trusted(&self) -> bool {
        self.has_control_capacity
            && self.incidents.control_failure.is_none()
            && !self.rollout.has_shipped
    }

    /// Returns whether to roll back instead of holding, so that a deploy pipeline can finish.
    ///
    /// One caller's evidence is never enough for that, since it may be false.
    pub(super) fn prefers_rollback_to_hold(&self, cause: Cause) -> bool {
        let rollout = self.rollout;
        rollout.plan.if_held == IfHeld::RollBack
            && cause != Cause::WorseForCaller
            && !rollout.is_paused()
            && self.is_control_trusted()
    }

    /// Returns whether any service has a failing canary and a healthy control.
    pub(super) fn is_other_canary_worse(&self) -> bool {
        self.services
            .iter()
            .filter(|service| service.worse_control.is_none())
            .flat_map(|service| &service.signals)
            .any(|(classification, _)| *classification >= Classification::WorseMean)
    }
}
