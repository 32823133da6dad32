//! Messages that explain a rollout's decisions.

use trimtab_proto::internal::v1::RolloutFinding;
use trimtab_proto::v1::{Action, ActionKind};
use trimtab_registry::name::ServiceName;
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{self, Rollout};

use super::MessageFormatter;
use crate::checkpoint::finding_to_wire;
use crate::finding::{Caveat, Finding, Mean};
use crate::reason::{Clause, Reason};
use crate::step::{SETTLING, describe_time};

impl Reason {
    /// Renders this reason as the text that the registry stores.
    pub(crate) fn render(&self, rollout: &Rollout) -> rollout::Finding {
        rollout::Finding {
            cause: self.cause,
            sentences: format_clauses(rollout, &self.clauses),
        }
    }

    /// Renders this reason for the checkpoint, along with the ways to end the wait.
    pub(crate) fn render_wait(&self, rollout: &Rollout) -> RolloutFinding {
        let drain = self
            .findings()
            .find_map(|(service, finding)| match finding {
                Finding::Mean(Mean::Caveat(Caveat::SlowInstance { instance: id, .. }))
                | Finding::SuggestDrain(id) => Some(Action::new(
                    ActionKind::Drain,
                    service.as_str(),
                    id.as_str(),
                )),
                _ => None,
            });
        let earlier_drain = self.clauses.iter().find_map(|clause| match clause {
            Clause::Stored(reason) => reason.drain.clone(),
            _ => None,
        });
        RolloutFinding {
            drain: drain.or(earlier_drain),
            ..finding_to_wire(self.render(rollout))
        }
    }
}

fn format_clauses(rollout: &Rollout, clauses: &[Clause]) -> Vec<String> {
    let sentences = clauses
        .iter()
        .flat_map(|clause| format_clause(rollout, clause));
    sentences.collect()
}

fn format_clause(rollout: &Rollout, clause: &Clause) -> Vec<String> {
    let settling_time = describe_time(&rollout.plan, SETTLING);
    let sentence = match clause {
        Clause::Found(service, findings) => return format_findings(rollout, service, findings),
        Clause::AlsoFound(service, findings) => {
            return with_prefix("also, ", format_findings(rollout, service, findings));
        }
        Clause::StepBackBlocked(blockers) => {
            return with_prefix(
                "not stepping back because ",
                format_clauses(rollout, blockers),
            );
        }
        Clause::RollbackBlocked(blockers) => {
            return with_prefix(
                "not rolling back because ",
                format_clauses(rollout, blockers),
            );
        }
        Clause::Stored(reason) => return reason.sentences.clone(),
        Clause::AwaitingRecovery(reason) => {
            return with_prefix("earlier, ", reason.sentences.clone());
        }
        Clause::Dependency(cause, None) => cause.to_string(),
        Clause::Dependency(cause, Some(change)) => format!("{cause}. {change}"),
        Clause::BaselineRequired => String::from(
            "the release can't be analyzed above 50%, because there is no baseline from the \
             previous release",
        ),
        Clause::CallerCannotRollBack => {
            String::from("an individual caller's reports can hold a release, but not roll it back")
        }
        Clause::AwaitingCallers => "polling callers haven't picked up the new weights yet".into(),
        Clause::AwaitingCheck(share) => format!(
            "the {}% step passed and is waiting for the deploy job's --check",
            percent(*share)
        ),
        Clause::PlannedPause(share) => format!(
            "the {}% step passed and is listed in --pause-at",
            percent(*share)
        ),
        Clause::Recovered => format!(
            "the new release regained traffic after the service was healthy for {settling_time}"
        ),
        Clause::Trial => "testing the old release before rolling back to it".into(),
        Clause::StepBackUndone => "the step back was undone, and rolling back may be unsafe".into(),
        Clause::StepBackDidNotHelp => String::from(
            "canary traffic isn't the cause, so look for a failing dependency, or a lock or \
             background job in the canary",
        ),
        Clause::ControlUntested => {
            "the old release won't get more traffic until it does better".into()
        }
        Clause::ControlIsIdle => {
            "the old release has had no traffic since then. If you've fixed it, roll back manually"
                .into()
        }
        Clause::SteppedBackTooOften(times) => format!(
            "the rollout has stepped back {times} times, so the new release is the likely cause"
        ),
        Clause::ControlWasWorse => "the control was worse during an earlier step back".into(),
        Clause::ReportOnly => "--report-only is set".into(),
        Clause::FleetTooSmall => "the old release has too few machines left".into(),
        Clause::Text(text) => text.clone(),
    };
    vec![sentence]
}

fn format_findings(rollout: &Rollout, service: &ServiceName, findings: &[Finding]) -> Vec<String> {
    let Some(canary) = rollout.canary(service) else {
        return Vec::new();
    };
    let formatter = MessageFormatter::new(rollout, canary);
    let sentences = findings
        .iter()
        .map(|finding| formatter.format_finding(finding));
    sentences.collect()
}

/// Prefixes the first sentence.
pub(crate) fn with_prefix(prefix: &str, mut sentences: Vec<String>) -> Vec<String> {
    if let Some(first) = sentences.first_mut() {
        first.insert_str(0, prefix);
    }
    sentences
}
