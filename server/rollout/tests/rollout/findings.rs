//! Matches the typed reason for a decision, so that tests don't depend on its wording.

use trimtab_proto::requests::Status;
use trimtab_proto::v1::SignalVerdict;
use trimtab_rollout::finding::{Caveat, Control, Errors, Finding, Mean, Quantity};
use trimtab_rollout::reason::{Clause, Reason};

use crate::run::Summary;

/// A predicate on a `Reason`: whether it includes a finding that matches the pattern.
macro_rules! finding {
    ($($pattern:tt)+) => {
        |reason: &trimtab_rollout::reason::Reason| {
            $crate::findings::all(&reason.clauses)
                .into_iter()
                .any(|finding| matches!(finding, $($pattern)+))
        }
    };
}

/// A predicate on a `Reason`: whether it includes a clause that matches the pattern.
macro_rules! clause {
    ($($pattern:tt)+) => {
        |reason: &trimtab_rollout::reason::Reason| {
            reason.clauses.iter().any(|clause| matches!(clause, $($pattern)+))
        }
    };
}

pub(crate) use {clause, finding};

/// The explanation that a rollout must end with.
#[derive(Clone, Copy)]
pub(crate) enum Expected {
    Any,
    Has(fn(&Reason) -> bool),
    /// The canary's errors include this status.
    ErrorStatus(&'static str),
    /// The canary has too many errors in this method.
    ErrorsIn(&'static str),
    /// The canary returns this HTTP status too often in this method.
    StatusIn(&'static str, u16),
    /// The operator is advised to drain this instance.
    Drain(&'static str),
    /// These signals passed the bake.
    Passed(&'static [&'static str]),
    /// This signal passed the bake, with a message that contains this text.
    PassedWith(&'static str, &'static str),
    /// The status gives this advice.
    Advice(&'static str),
    /// Part of a message that has no typed form, such as the summary of a shipped release.
    Text(&'static str),
}

pub(crate) const ANY_LATENCY: Expected =
    Expected::Has(finding!(Finding::Mean(Mean::ExceedsThreshold(
        Quantity::Latency | Quantity::MethodLatency(_) | Quantity::Percentile(_),
        _
    ))));

pub(crate) const NO_ROLLBACK_TO_FAILING_CONTROL: Expected =
    Expected::Has(clause!(Clause::RollbackBlocked(why)
        if matches!(all(why)[..], [Finding::Control(Control::Unsuccessful(_))])));

impl Expected {
    pub(crate) fn matches(self, summary: &Summary) -> bool {
        let mut findings = all(&summary.reason.clauses).into_iter();
        match self {
            Self::Any => true,
            Self::Advice(text) => summary.advice.concat().contains(text),
            Self::Has(is_expected) => is_expected(&summary.reason),
            Self::ErrorStatus(name) => findings.any(|finding| match finding {
                Finding::Errors(Errors::InMethod { status, .. }) => {
                    status.is_some_and(|status| status.to_string() == name)
                }
                Finding::Errors(Errors::MostFrequent(most)) => {
                    most.iter().any(|error| error.status == name)
                }
                _ => false,
            }),
            Self::ErrorsIn(name) => findings.any(|finding| {
                matches!(finding, Finding::Errors(Errors::InMethod { method, .. })
                    if method == name)
            }),
            Self::StatusIn(name, code) => findings.any(|finding| {
                matches!(finding, Finding::Errors(Errors::InMethod { method, status, .. })
                    if method == name && *status == Some(Status::http(code)))
            }),
            Self::Drain(id) => findings.any(|finding| match finding {
                Finding::SuggestDrain(instance)
                | Finding::Mean(Mean::Caveat(Caveat::SlowInstance { instance, .. })) => {
                    instance.as_str() == id
                }
                _ => false,
            }),
            Self::Passed(names) => names
                .iter()
                .all(|name| Self::PassedWith(name, "").matches(summary)),
            Self::PassedWith(name, text) => summary.bake.iter().any(|signal| {
                signal.name == name
                    && signal.verdict() == SignalVerdict::Pass
                    && signal.message.contains(text)
            }),
            Self::Text(text) => summary.message.contains(text),
        }
    }
}

pub(crate) fn all(clauses: &[Clause]) -> Vec<&Finding> {
    let findings = clauses.iter().flat_map(|clause| match clause {
        Clause::Found(_, findings) | Clause::AlsoFound(_, findings) => findings.iter().collect(),
        Clause::StepBackBlocked(blockers) | Clause::RollbackBlocked(blockers) => all(blockers),
        _ => Vec::new(),
    });
    findings.collect()
}
