//! Reads checkpoints, and converts the findings in them.

use prost::Message as _;
use trimtab_proto::internal::v1::{RolloutCheckpoint, RolloutFinding};
use trimtab_proto::v1::RolloutCause;
use trimtab_registry::rollout::{Cause, Finding, Rollout};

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

/// The checkpoint of the leader's last move. Empty before the first move, and if it cannot be
/// decoded: the analysis of the step then starts again.
pub fn stored_checkpoint(rollout: &Rollout) -> RolloutCheckpoint {
    RolloutCheckpoint::decode(rollout.checkpoint.clone()).unwrap_or_default()
}

pub(crate) fn finding_to_wire(finding: &Finding) -> RolloutFinding {
    RolloutFinding {
        cause: cause_to_wire(finding.cause).into(),
        message: finding.message.clone(),
    }
}
