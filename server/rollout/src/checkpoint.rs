//! Reads checkpoints, and converts the findings in them.

use prost::Message as _;
use trimtab_proto::internal::v1::{RolloutCheckpoint, RolloutFinding, ServiceCheckpoint};
use trimtab_proto::v1::{CanaryAnalysis, RolloutCause, SignalVerdict};
use trimtab_registry::rollout::{Cause, Finding, Rollout};

use crate::signals::SERVICE;

/// Converts a cause for a message.
pub fn cause_to_wire(cause: Cause) -> RolloutCause {
    match cause {
        Cause::None => RolloutCause::None,
        Cause::Operator => RolloutCause::Operator,
        Cause::Check => RolloutCause::Check,
        Cause::PauseAt => RolloutCause::PauseAt,
        Cause::Analysis => RolloutCause::Analysis,
        Cause::CanaryTooSmall => RolloutCause::CanaryTooSmall,
        Cause::ControlTooSmall => RolloutCause::ControlTooSmall,
        Cause::CanaryGone => RolloutCause::CanaryGone,
        Cause::Restored => RolloutCause::Restored,
        Cause::ControlWorse => RolloutCause::ControlWorse,
        Cause::ServiceWorse => RolloutCause::ServiceWorse,
        Cause::CanarySuspected => RolloutCause::CanarySuspected,
    }
}

/// The checkpoint of the leader's last move. Before the first move, it contains only what a bake
/// has inherited. If it can't be decoded it's empty, and the step's analysis starts over.
pub fn stored_checkpoint(rollout: &Rollout) -> RolloutCheckpoint {
    let stored = RolloutCheckpoint::decode(rollout.checkpoint.clone()).unwrap_or_default();
    if stored.rollout_id == rollout.id.0 {
        return stored;
    }

    // A bake inherits what the deploy has learned about the service and the old release. It
    // collects its own evidence, because its thresholds may differ.
    let services = stored
        .services
        .into_iter()
        .map(|service| ServiceCheckpoint {
            shared: service.shared,
            ..ServiceCheckpoint::default()
        });
    RolloutCheckpoint {
        rollout_id: rollout.id.0,
        services: services.collect(),
        is_rollback_unsafe: stored.is_rollback_unsafe,
        step_back_reason: stored.step_back_reason,
        ..RolloutCheckpoint::default()
    }
}

/// Whether a checkpoint is about the current step of its rollout. A rollout can leave a step and
/// return to it between two checkpoints, so the index of the step is not enough.
pub fn is_for_current_step(checkpoint: &RolloutCheckpoint, rollout: &Rollout) -> bool {
    checkpoint.step == rollout.position()
        && checkpoint.step_started_at_ms == rollout.step_started_at.as_millis()
}

/// Whether a rollout would notice that a whole service gets worse. That needs a baseline.
pub fn monitors_service(checkpoint: &RolloutCheckpoint) -> bool {
    // The verdict of a step is empty until its first interval has ended, and would then look as if
    // the service were judged. So the verdict of the bake is checked too.
    checkpoint.services.iter().any(|service| {
        let mut verdicts = service.analysis.iter().chain(&service.bake);
        verdicts.all(|verdict| service_skip_reason(verdict).is_none())
    })
}

/// The reason why a verdict could not judge the whole service.
pub(crate) fn service_skip_reason(verdict: &CanaryAnalysis) -> Option<&str> {
    verdict
        .signals
        .iter()
        .find(|result| result.name == SERVICE && result.verdict() == SignalVerdict::Skipped)
        .map(|result| result.message.as_str())
}

pub(crate) fn has_verdict(verdict: &CanaryAnalysis, signal: &str, expected: SignalVerdict) -> bool {
    verdict
        .signals
        .iter()
        .any(|result| result.name == signal && result.verdict() == expected)
}

pub(crate) fn finding_to_wire(finding: &Finding) -> RolloutFinding {
    RolloutFinding {
        cause: cause_to_wire(finding.cause).into(),
        message: finding.message.clone(),
    }
}
