//! Messages that explain a rollout's decisions.

use trimtab_registry::name::ServiceName;
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{self, Rollout};

use super::{MessageFormatter, join};
use crate::finding::Finding;
use crate::reason::{Clause, Reason};
use crate::step::{INTERVALS_PER_MINUTE, SETTLING, describe_time};

impl Reason {
    /// Renders this reason as the text that the registry stores.
    pub(crate) fn render(&self, rollout: &Rollout) -> rollout::Finding {
        rollout::Finding::new(self.cause, format_clauses(rollout, &self.clauses))
    }
}

fn format_clauses(rollout: &Rollout, clauses: &[Clause]) -> String {
    join(clauses.iter().map(|clause| format_clause(rollout, clause)))
}

fn format_clause(rollout: &Rollout, clause: &Clause) -> String {
    let settling_time = describe_time(&rollout.plan, SETTLING);
    match clause {
        Clause::Found(service, findings) => format_findings(rollout, service, findings),
        Clause::AlsoFound(service, findings) => {
            format!("also, {}", format_findings(rollout, service, findings))
        }
        Clause::Dependency(cause, None) => cause.to_string(),
        Clause::Dependency(cause, Some(change)) => format!("{cause}. {change}"),
        Clause::WaitingForDependency => "waiting at this step for the dependency to recover".into(),
        Clause::WaitingAtStep => "waiting at this step".into(),
        Clause::MayBeWarmingUp => "waiting in case the canary is still warming up".into(),
        Clause::BaselineRequired => String::from(
            "the release can't be analyzed above 50%, because there is no baseline from the \
             previous release. To continue without one, bake again with --restart --if-no-data \
             continue",
        ),
        Clause::AwaitingCallers => "polling callers haven't picked up the new weights yet".into(),
        Clause::AwaitingCheck(share) => format!(
            "the {}% step passed and is waiting for the deploy job's --check",
            percent(*share)
        ),
        Clause::PlannedPause(share) => format!(
            "the {}% step passed and is listed in --pause-at",
            percent(*share)
        ),
        Clause::AwaitingRecovery(reason) => format!(
            "the new release won't get more traffic until the service stays healthy. Earlier, \
             {reason}"
        ),
        Clause::Recovered => format!(
            "the new release regained traffic after the service was healthy for {settling_time}"
        ),
        Clause::Trial => format!(
            "the new release will be rolled back once the old one has carried the traffic for {}",
            describe_time(&rollout.plan, INTERVALS_PER_MINUTE)
        ),
        Clause::StepBackUndone => "the step back was undone, and rolling back may be unsafe".into(),
        Clause::StepBackDidNotHelp => String::from(
            "stepping back didn't help, so canary traffic isn't the cause. Look for a failing \
             dependency, or a lock or background job in the canary",
        ),
        Clause::MayStepBack(share) => {
            let condition = if rollout.has_all_traffic() {
                "if this continues"
            } else {
                "if this continues and the old release does no worse"
            };
            let (noun, share) = (rollout.noun(), percent(*share));
            format!("{condition}, the {noun} will step back to {share}%")
        }
        Clause::ControlUntested => {
            "the old release won't get more traffic until it does better".into()
        }
        Clause::ControlIsIdle => {
            "the old release has had no traffic since then. If you've fixed it, roll back manually"
                .into()
        }
        Clause::AwaitingVerdict => {
            "the new release will be rolled back if canary analysis confirms the problem".into()
        }
        Clause::SteppedBackTooOften(times) => format!(
            "the rollout has stepped back {times} times, so the new release is the likely cause"
        ),
        Clause::StepBackBlocked(blockers) => {
            format!(
                "not stepping back because {}",
                format_clauses(rollout, blockers)
            )
        }
        Clause::RollbackBlocked(blockers) => {
            format!(
                "not rolling back because {}",
                format_clauses(rollout, blockers)
            )
        }
        Clause::ControlWasWorse => "the control was worse during an earlier step back".into(),
        Clause::ReportOnly => "--report-only is set".into(),
        Clause::Text(text) => text.clone(),
    }
}

fn format_findings(rollout: &Rollout, service: &ServiceName, findings: &[Finding]) -> String {
    let canary = rollout
        .canaries
        .iter()
        .find(|canary| canary.service == *service);
    canary
        .map(|canary| MessageFormatter::new(rollout, canary).message(findings))
        .unwrap_or_default()
}
