//! Works out which move a waiting rollout can promise.

use super::restrict::restrict;
use super::{Action, Findings, Inputs};
use crate::reason::Reason;
use crate::status::next_move::Expected;
use crate::step::{INTERVALS_PER_MINUTE, Stage};

/// Adds what the rollout will do if a service's problem continues, or why it can't.
pub(super) fn expect_step_back(inputs: &Inputs<'_>, reason: Reason) -> Reason {
    let rollout = inputs.rollout;
    if rollout.step_back_target().is_none() {
        let is_suspect =
            inputs.is_stepped_back() && inputs.any_service(Findings::canary_looks_worse);
        return if is_suspect {
            expect_verdict(inputs, reason)
        } else {
            reason
        };
    }

    let is_comparing = rollout.phase.is_descending() && inputs.stage() == Some(Stage::Bake);
    let left = match inputs.until_fair_comparison() {
        left @ 1.. if is_comparing => left,
        _ => INTERVALS_PER_MINUTE,
    };
    match restrict(inputs, (Action::StepBack, reason)) {
        (Action::StepBack, reason) => reason.expecting(Expected::StepBack(left)),
        (_, blocked) => blocked,
    }
}

pub(super) fn expect_verdict(inputs: &Inputs<'_>, reason: Reason) -> Reason {
    expect_if_allowed(
        inputs,
        Action::RollBack,
        Expected::RollBackIfConfirmed,
        reason,
    )
}

/// Adds `expected` to `reason`, unless [`restrict`] would block the `action` that it predicts.
pub(super) fn expect_if_allowed(
    inputs: &Inputs<'_>,
    action: Action,
    expected: Expected,
    reason: Reason,
) -> Reason {
    if allows(inputs, action) {
        reason.expecting(expected)
    } else {
        reason
    }
}

pub(super) fn allows(inputs: &Inputs<'_>, action: Action) -> bool {
    let (allowed, _) = restrict(inputs, (action, Reason::default()));
    !matches!(allowed, Action::Wait(_) | Action::Hold)
}
