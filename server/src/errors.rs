//! Maps internal errors to gRPC status codes.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use trimtab_proto::error_details::{ErrorDetails, Reason};
use trimtab_registry::notice::Notice;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::{Invalid, Rejection, RejectionKind};
use trimtab_rollout::status::way_back;

use crate::advice;
use crate::raft::conf_change::{ChangeError, LeaderTransferError};
use crate::raft::error::{DeliverError, ProposeError};
use crate::raft::snapshot_receiver::TransferError;

/// Trailer that tells clients how long to wait before retrying. Honored by gRPC clients that have a
/// retry policy.
pub(crate) const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// The value of [`PUSHBACK`]. A full queue drains well within this time.
const RETRY_AFTER_MS: &str = "200";

/// Converts a validation error to `INVALID_ARGUMENT`.
pub(crate) fn from_invalid(invalid: Invalid) -> Status {
    let mut details = ErrorDetails::new(Reason::InvalidField, &[]);
    details.field = Some(invalid.field.clone());
    details.into_status(Code::InvalidArgument, invalid.to_string())
}

/// Converts a state machine rejection to a status.
pub(crate) fn from_rejection(rejection: Rejection) -> Status {
    if let Rejection::Invalid(invalid) = rejection {
        return from_invalid(invalid);
    }

    let notice = Notice::from(&rejection);
    let mut message = advice::text(&notice);
    if let Rejection::RollbackBlocked {
        driver: Some(driver),
        ..
    } = rejection
    {
        message += &format!(". {}", way_back(driver));
    }

    let reason = match rejection.kind() {
        RejectionKind::Invalid => return Status::invalid_argument(message),
        RejectionKind::NotFound => return Status::not_found(message),
        RejectionKind::Full => return Status::resource_exhausted(message),
        RejectionKind::Outdated => return Status::aborted(message),
        RejectionKind::Rejected if matches!(rejection, Rejection::GroupRetiring { .. }) => {
            Reason::GroupRetiring
        }
        RejectionKind::Rejected => Reason::Rejected,
        RejectionKind::NotReady => Reason::NotReady,
    };

    let mut details = ErrorDetails::new(reason, &rejection.overrides());
    details.actions = advice::actions(&notice);
    details.into_status(Code::FailedPrecondition, message)
}

/// Returns a rejection that `force` can override.
pub(crate) fn forceable_rejection(reason: Reason, message: String) -> Status {
    failed_precondition(reason, message, &["force"])
}

/// Returns a rejection that can be overridden by setting `field` (or `force`) in the request.
pub(crate) fn overridable_rejection(field: &str, message: String) -> Status {
    failed_precondition(Reason::Rejected, message, &[field])
}

/// Returns `FAILED_PRECONDITION`, listing the request fields that can override it.
fn failed_precondition(reason: Reason, message: String, overrides: &[&str]) -> Status {
    ErrorDetails::new(reason, overrides).into_status(Code::FailedPrecondition, message)
}

/// Adds the [`PUSHBACK`] trailer to `status`.
pub(crate) fn with_pushback(mut status: Status) -> Status {
    let after = MetadataValue::from_static(RETRY_AFTER_MS);
    status.metadata_mut().insert(PUSHBACK, after);
    status
}

impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Self {
        let code = match &error {
            ProposeError::Rejected(rejection) => return from_rejection(rejection.clone()),
            ProposeError::NotLeader { .. }
            | ProposeError::Unavailable { .. }
            | ProposeError::Halted { .. }
            | ProposeError::Stopped { .. } => Code::Unavailable,
            // Clients retry on UNAVAILABLE. That isn't safe here, because the change may already
            // have been applied.
            ProposeError::Unknown { .. } => Code::Unknown,
            ProposeError::Overloaded { .. } => Code::ResourceExhausted,
            ProposeError::TooLarge { .. } => Code::InvalidArgument,
            ProposeError::Unreadable(_) => Code::Internal,
            ProposeError::Members(rejected) => change_error_code(rejected),
        };

        let message = error.to_string();
        match error {
            ProposeError::Overloaded { .. } => with_pushback(Status::new(code, message)),
            ProposeError::Unavailable { .. } => {
                ErrorDetails::new(Reason::NoQuorum, &[]).into_status(code, message)
            }
            ProposeError::Members(ChangeError::Behind { .. }) => {
                failed_precondition(Reason::NotReady, message, &[])
            }
            ProposeError::Members(ChangeError::LosesQuorum { .. }) => {
                forceable_rejection(Reason::Rejected, message)
            }
            _ => Status::new(code, message),
        }
    }
}

fn change_error_code(error: &ChangeError) -> Code {
    match error {
        ChangeError::NotLeader => Code::Unavailable,
        ChangeError::Full | ChangeError::TooMany { .. } => Code::ResourceExhausted,
        ChangeError::Invalid(_) => Code::InvalidArgument,
        ChangeError::NotAMember { .. } => Code::NotFound,
        ChangeError::InProgress
        | ChangeError::Revoked(_)
        | ChangeError::DiskMismatch { .. }
        | ChangeError::DiskTaken { .. }
        | ChangeError::DiskRemoved { .. }
        | ChangeError::AddressTaken { .. }
        | ChangeError::AlreadyVoter { .. }
        | ChangeError::NotAVoter { .. }
        | ChangeError::Behind { .. }
        | ChangeError::Unresponsive { .. }
        | ChangeError::LastVoter { .. }
        | ChangeError::IsLeader { .. }
        | ChangeError::LosesQuorum { .. } => Code::FailedPrecondition,
    }
}

impl From<LeaderTransferError> for Status {
    fn from(error: LeaderTransferError) -> Self {
        let code = match error {
            LeaderTransferError::NotLeader => Code::Unavailable,
            LeaderTransferError::NotAVoter { .. }
            | LeaderTransferError::NoSuccessor
            | LeaderTransferError::TimedOut { .. } => Code::FailedPrecondition,
        };
        Status::new(code, error.to_string())
    }
}

impl From<DeliverError> for Status {
    fn from(error: DeliverError) -> Self {
        let code = match &error {
            DeliverError::Rejected(_) => Code::InvalidArgument,
            DeliverError::Full => Code::ResourceExhausted,
            DeliverError::Stopped { .. } => Code::Unavailable,
        };
        Status::new(code, error.to_string())
    }
}

impl From<TransferError> for Status {
    fn from(error: TransferError) -> Self {
        Status::invalid_argument(error.to_string())
    }
}

/// Returns `INTERNAL` for a command that produced the wrong type of outcome, which is a bug.
pub(crate) fn unexpected_outcome(outcome: &Outcome) -> Status {
    Status::internal(format!(
        "unexpected outcome {outcome:?}; please report this"
    ))
}
