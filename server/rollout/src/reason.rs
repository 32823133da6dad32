//! Why a rollout moves, waits or is held.

use trimtab_load::causes::{LikelyCause, RecentChange};
use trimtab_proto::internal::v1::RolloutFinding;
use trimtab_registry::name::ServiceName;
use trimtab_registry::rollout::{self, Cause};

use crate::finding::{Finding, Service};
use crate::status::next_move::Expected;

/// The explanation for a decision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reason {
    /// The category that the registry stores.
    pub cause: Cause,
    /// What was found, followed by what the rollout does about it.
    pub clauses: Vec<Clause>,
    /// What the rollout expects to do next if it's waiting and nothing changes.
    pub(crate) expected: Option<Expected>,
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
    BaselineRequired,
    CallerCannotRollBack,
    AwaitingCallers,
    AwaitingCheck(u32),
    PlannedPause(u32),
    /// Contains the reason for the step back.
    AwaitingRecovery(RolloutFinding),
    Recovered,
    Trial,
    StepBackUndone,
    StepBackDidNotHelp,
    ControlUntested,
    SteppedBackTooOften(u32),
    /// A step back is blocked for these reasons.
    StepBackBlocked(Vec<Clause>),
    /// A rollback is blocked for these reasons.
    RollbackBlocked(Vec<Clause>),
    ControlWasWorse,
    ControlIsIdle,
    ReportOnly,
    FleetTooSmall,
    /// The reason for an earlier move, from the checkpoint.
    Stored(RolloutFinding),
    /// Preformatted text from the registry or a stored verdict.
    Text(String),
}

impl Reason {
    pub(crate) fn new(cause: Cause, clause: Clause) -> Self {
        let clauses = vec![clause];
        Self {
            cause,
            clauses,
            expected: None,
        }
    }

    pub(crate) fn and(mut self, clause: Clause) -> Self {
        self.clauses.push(clause);
        self
    }

    pub(crate) fn expecting(mut self, expected: Expected) -> Self {
        self.expected = Some(expected);
        self
    }

    /// Returns the findings that the reason is based on, each with its service.
    pub(crate) fn findings(&self) -> impl Iterator<Item = (&ServiceName, &Finding)> {
        let found = self.clauses.iter().filter_map(|clause| match clause {
            Clause::Found(service, findings) | Clause::AlsoFound(service, findings) => {
                Some((service, findings))
            }
            _ => None,
        });
        found.flat_map(|(service, findings)| findings.iter().map(move |finding| (service, finding)))
    }

    /// Returns whether the reason is an outage that has yet to count as a sustained degradation.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(&self.clauses[..], [Clause::Found(_, findings), ..]
            if matches!(findings[..], [Finding::Service(Service::Outage { .. }), ..]))
    }
}

impl From<rollout::Finding> for Reason {
    fn from(finding: rollout::Finding) -> Self {
        Self {
            cause: finding.cause,
            clauses: finding.sentences.into_iter().map(Clause::Text).collect(),
            expected: None,
        }
    }
}
