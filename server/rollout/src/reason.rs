//! Why a rollout moves, waits or is held.

use trimtab_load::causes::{LikelyCause, RecentChange};
use trimtab_registry::name::ServiceName;
use trimtab_registry::rollout::{self, Cause};

use crate::finding::{Finding, Service};

/// The explanation for a decision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reason {
    /// The category that the registry stores.
    pub cause: Cause,
    /// What was found, followed by what the rollout does about it.
    pub clauses: Vec<Clause>,
}

/// One sentence of a [`Reason`]. Shares are in basis points.
#[derive(Clone, Debug, PartialEq)]
#[allow(
    missing_docs,
    reason = "each variant is described by its text in `messages`"
)]
pub enum Clause {
    Found(ServiceName, Vec<Finding>),
    /// Findings that are probably a symptom of the preceding ones.
    AlsoFound(ServiceName, Vec<Finding>),
    Dependency(LikelyCause, Option<RecentChange>),
    WaitingForDependency,
    WaitingAtStep,
    MayBeWarmingUp,
    BaselineRequired,
    AwaitingCallers,
    AwaitingCheck(u32),
    PlannedPause(u32),
    /// Contains the reason for the step back.
    AwaitingRecovery(String),
    Recovered,
    Trial,
    StepBackUndone,
    StepBackDidNotHelp,
    /// The rollout will step back to this share if the problem continues.
    MayStepBack(u32),
    ControlUntested,
    AwaitingVerdict,
    SteppedBackTooOften(u32),
    /// A step back is blocked for these reasons.
    StepBackBlocked(Vec<Clause>),
    /// A rollback is blocked for these reasons.
    RollbackBlocked(Vec<Clause>),
    ControlWasWorse,
    ControlIsIdle,
    ReportOnly,
    /// Preformatted text from the registry or a stored verdict.
    Text(String),
}

impl Reason {
    pub(crate) fn new(cause: Cause, clause: Clause) -> Self {
        let clauses = vec![clause];
        Self { cause, clauses }
    }

    pub(crate) fn and(mut self, clause: Clause) -> Self {
        self.clauses.push(clause);
        self
    }

    /// Returns whether the reason is an outage that has yet to count as a sustained degradation.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(&self.clauses[..], [Clause::Found(_, findings), ..]
            if matches!(findings[..], [Finding::Service(Service::Outage { .. }), ..]))
    }
}

impl From<rollout::Finding> for Reason {
    fn from(finding: rollout::Finding) -> Self {
        Self::new(finding.cause, Clause::Text(finding.message))
    }
}
