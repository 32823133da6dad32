//! Helpers for reading rollout checkpoints and encoding their findings.

use prost::Message as _;
use trimtab_proto::internal::v1::{
    ControlFailure, Incidents, RolloutCheckpoint, RolloutFinding, ServiceCheckpoint, StepProgress,
};
use trimtab_proto::v1::{CanaryAnalysis, RolloutCause, SignalVerdict};
use trimtab_registry::rollout::{Cause, Finding, Rollout, State};

use crate::signals::SERVICE;

const CAUSES: [(Cause, RolloutCause); 14] = [
    (Cause::None, RolloutCause::None),
    (Cause::Operator, RolloutCause::Operator),
    (Cause::Check, RolloutCause::Check),
    (Cause::PauseAt, RolloutCause::PauseAt),
    (Cause::Analysis, RolloutCause::Analysis),
    (Cause::CanaryTooSmall, RolloutCause::CanaryTooSmall),
    (Cause::ControlTooSmall, RolloutCause::ControlTooSmall),
    (Cause::CanaryGone, RolloutCause::CanaryGone),
    (Cause::Restored, RolloutCause::Restored),
    (Cause::ControlWorse, RolloutCause::ControlWorse),
    (Cause::ServiceWorse, RolloutCause::ServiceWorse),
    (Cause::NoData, RolloutCause::NoData),
    (Cause::CanarySuspected, RolloutCause::CanarySuspected),
    (Cause::WorseForCaller, RolloutCause::WorseForCaller),
];

/// Converts a cause to its protobuf representation.
pub fn cause_to_wire(cause: Cause) -> RolloutCause {
    let known = CAUSES.iter().find(|(known, _)| *known == cause);
    known.map_or(RolloutCause::Unspecified, |(_, wire)| *wire)
}

/// Returns the checkpoint to display: the leader's `latest` one if it's available, or else the
/// stored one. Its progress is unset if it's outdated.
pub fn current_checkpoint(
    rollout: &Rollout,
    latest: Option<RolloutCheckpoint>,
) -> RolloutCheckpoint {
    let mut checkpoint = match latest {
        Some(latest) if rollout.is_open() => latest,
        _ => stored_checkpoint(rollout),
    };

    // An operator's action doesn't store a new checkpoint, so the last one could be a minute old.
    let is_ended_by_operator = !rollout.is_live()
        && rollout.finding.cause == Cause::Operator
        && rollout.state() != State::Completed;
    if is_ended_by_operator || !is_for_current_step(checkpoint.progress(), rollout) {
        checkpoint.progress = None;
    }
    checkpoint
}

/// Returns the checkpoint stored with the rollout's last move.
///
/// Before the first move, the checkpoint only contains state inherited from an earlier bake. If
/// decoding fails, the checkpoint is treated as empty and the step's analysis starts over.
pub fn stored_checkpoint(rollout: &Rollout) -> RolloutCheckpoint {
    let stored = RolloutCheckpoint::decode(rollout.checkpoint.clone()).unwrap_or_default();
    if stored.rollout_id == rollout.id.0 {
        return stored;
    }

    // The checkpoint belongs to an earlier bake. Keep what that bake learned about the service and
    // the old release. Discard the signals' evidence, since the new bake may use different
    // thresholds.
    let services = stored
        .services
        .into_iter()
        .map(|service| ServiceCheckpoint {
            shared: service.shared,
            ..ServiceCheckpoint::default()
        });
    // The new bake gets its own trial.
    let control_failure = stored
        .incidents
        .and_then(|incidents| incidents.control_failure);
    let incidents = Incidents {
        control_failure: control_failure.map(|failure| ControlFailure {
            is_trial: false,
            ..failure
        }),
        ..Incidents::default()
    };
    RolloutCheckpoint {
        rollout_id: rollout.id.0,
        services: services.collect(),
        incidents: Some(incidents),
        ..RolloutCheckpoint::default()
    }
}

/// Returns whether `progress` belongs to the rollout's current step.
///
/// Start times are compared too, because a rollout can leave a step and return between checkpoints.
pub(crate) fn is_for_current_step(progress: &StepProgress, rollout: &Rollout) -> bool {
    progress.step == rollout.step() && progress.started_at_ms == rollout.step_started_at.as_millis()
}

/// Returns whether the rollout can detect service-wide degradation, which requires a baseline.
pub fn monitors_service(checkpoint: &RolloutCheckpoint) -> bool {
    // Without a baseline, the `service` signal is skipped. Look for that in the bake's analysis as
    // well as the current step's, which is empty until the step's first interval completes.
    checkpoint.services.iter().any(|service| {
        let mut analyses = service.analysis.iter().chain(&service.bake);
        analyses.all(|analysis| service_skip_reason(analysis).is_none())
    })
}

/// Returns why the `service` signal was skipped, if it was.
pub(crate) fn service_skip_reason(analysis: &CanaryAnalysis) -> Option<&str> {
    analysis
        .signals
        .iter()
        .find(|result| result.name == SERVICE && result.verdict() == SignalVerdict::Skipped)
        .map(|result| result.message.as_str())
}

pub(crate) fn has_verdict(
    analysis: &CanaryAnalysis,
    signal: &str,
    expected: SignalVerdict,
) -> bool {
    analysis
        .signals
        .iter()
        .any(|result| result.name == signal && result.verdict() == expected)
}

pub(crate) fn finding_to_wire(finding: Finding) -> RolloutFinding {
    RolloutFinding {
        cause: cause_to_wire(finding.cause).into(),
        sentences: finding.sentences,
        ..RolloutFinding::default()
    }
}

pub(crate) fn finding_from_wire(finding: &RolloutFinding) -> Finding {
    let known = CAUSES.iter().find(|(_, wire)| *wire == finding.cause());
    Finding {
        cause: known.map_or(Cause::None, |(cause, _)| *cause),
        sentences: finding.sentences.clone(),
    }
}
