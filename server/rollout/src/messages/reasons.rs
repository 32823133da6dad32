//! Messages about what a rollout does, and why.

use trimtab_registry::name::ServiceName;
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{self, Rollout};

use super::{MessageFormatter, join};
use crate::finding::Finding;
use crate::reason::{Clause, Reason};
use crate::step::{SETTLING, describe_time};

impl Reason {
    /// Words this reason for the registry to store.
    pub(crate) fn render(&self, rollout: &Rollout) -> rollout::Finding {
        rollout::Finding::new(self.cause, message(rollout, &self.clauses))
    }
}

fn message(rollout: &Rollout, clauses: &[Clause]) -> String {
    join(clauses.iter().map(|clause| sentence(rollout, clause)))
}

fn sentence(rollout: &Rollout, clause: &Clause) -> String {
    let settling = describe_time(&rollout.plan, SETTLING);
    match clause {
        Clause::Found(service, findings) => found(rollout, service, findings),
        Clause::AlsoFound(service, findings) => {
            format!("also, {}", found(rollout, service, findings))
        }
        Clause::Dependency(cause, None) => cause.to_string(),
        Clause::Dependency(cause, Some(change)) => format!("{cause}. {change}"),
        Clause::WaitingForDependency => "so the rollout waits at this step".into(),
        Clause::WaitingAtStep => "the rollout waits at this step".into(),
        Clause::MayBeWarmingUp => "the step waits to see whether that improves".into(),
        Clause::BaselineRequired => String::from(
            "a bake above 50% needs a baseline from the previous release, and there is none. To \
             continue without one, bake again with --replace --if-no-data continue",
        ),
        Clause::AwaitingCallers => "callers that poll do not use the new weights yet".into(),
        Clause::AwaitingCheck(share) => format!(
            "the step at {}% has passed, and waits for the check of the deploy job",
            percent(*share)
        ),
        Clause::PlannedPause(share) => format!(
            "the step at {}% has passed, and --pause-at names it",
            percent(*share)
        ),
        Clause::AwaitingRecovery => {
            format!("the rollout returns when the service has been healthy for {settling}")
        }
        Clause::Recovered => format!("the service has been within its thresholds for {settling}"),
        Clause::Trial => {
            "the control has lost capacity, so the rollback is first tried at the first step".into()
        }
        Clause::StepBackUndone => {
            "so the rollout has undone its step back. A rollback may do harm".into()
        }
        Clause::StepBackDidNotHelp => String::from(
            "a step back has not ended that, so the canary's share is not the cause. But the \
             canary still runs: it may hold a lock, or run a job",
        ),
        Clause::SteppedBackTooOften(times) => format!(
            "that has made the rollout step back {times} times, so the release is the likely cause"
        ),
        Clause::StepBackBlocked(blockers) => format!(
            "it does not step back, because {}",
            message(rollout, blockers)
        ),
        Clause::RollbackBlocked(blockers) => format!(
            "it is not rolled back, because {}",
            message(rollout, blockers)
        ),
        Clause::ControlWasWorse => "the control was worse in an earlier step back".into(),
        Clause::ReportOnly => "of --report-only".into(),
        Clause::Text(text) => text.clone(),
    }
}

fn found(rollout: &Rollout, service: &ServiceName, findings: &[Finding]) -> String {
    let canary = rollout
        .canaries
        .iter()
        .find(|canary| canary.service == *service);
    canary
        .map(|canary| MessageFormatter::new(&rollout.plan, canary).message(findings))
        .unwrap_or_default()
}
