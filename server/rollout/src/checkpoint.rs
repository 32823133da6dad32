//! Reads checkpoints, and converts the findings in them.

use prost::Message as _;
use trimtab_proto::internal::v1::{RolloutCheckpoint, RolloutFinding};
use trimtab_proto::v1::RolloutCause;
use trimtab_registry::rollout::{Cause, Finding, Rollout};

/// Defines the conversions between the variants of the same name.
macro_rules! causes {
    ($($variant:ident),*) => {
        /// Converts a cause for a message.
        pub fn cause_to_wire(cause: Cause) -> RolloutCause {
            match cause {
                $(Cause::$variant => RolloutCause::$variant,)*
            }
        }

        fn cause_from_wire(cause: RolloutCause) -> Cause {
            match cause {
                RolloutCause::Unspecified => Cause::None,
                $(RolloutCause::$variant => Cause::$variant,)*
            }
        }
    };
}

causes!(
    None,
    Operator,
    Check,
    PauseAt,
    Analysis,
    CanaryTooSmall,
    ControlTooSmall,
    CanaryGone,
    Restored
);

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

pub(crate) fn finding_from_wire(finding: RolloutFinding) -> Finding {
    Finding::new(cause_from_wire(finding.cause()), finding.message)
}
