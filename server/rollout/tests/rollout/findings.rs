//! Matches the typed reason for a decision, so that tests don't depend on its wording.

use trimtab_rollout::finding::Finding;
use trimtab_rollout::reason::Clause;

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

pub(crate) fn all(clauses: &[Clause]) -> Vec<&Finding> {
    let findings = clauses.iter().flat_map(|clause| match clause {
        Clause::Found(_, findings) | Clause::AlsoFound(_, findings) => findings.iter().collect(),
        Clause::NoStepBack(obstacles) | Clause::NoRollback(obstacles) => all(obstacles),
        _ => Vec::new(),
    });
    findings.collect()
}
