//! Maps internal errors to gRPC status codes.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::{Invalid, RefusalKind, Rejection};

use crate::raft::conf_change::{ChangeError, LeaderTransferError};
use crate::raft::error::{DeliverError, ProposeError};
use crate::raft::snapshot_receiver::TransferError;

/// Trailer with the time to wait before a retry. gRPC clients with a retry policy obey it.
pub(crate) const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// A full queue drains well within this time.
const RETRY_AFTER_MS: &str = "200";

/// The status for a value that is not allowed.
pub(crate) fn from_invalid(invalid: Invalid) -> Status {
    Status::invalid_argument(invalid.to_string())
}

/// The status for a command that the state machine refused.
pub(crate) fn from_rejection(rejection: Rejection) -> Status {
    let kind = rejection.kind();
    let code = match kind {
        RefusalKind::Invalid => Code::InvalidArgument,
        RefusalKind::NotFound => Code::NotFound,
        RefusalKind::Full => Code::ResourceExhausted,
        RefusalKind::Outdated => Code::Aborted,
        RefusalKind::Refused | RefusalKind::NotReady => Code::FailedPrecondition,
    };
    let status = Status::new(code, rejection.to_string());
    match kind {
        RefusalKind::NotReady => not_ready(status),
        _ => status,
    }
}

/// Adds the trailer that tells the client that the same request can succeed later.
pub(crate) fn not_ready(mut status: Status) -> Status {
    let reason = MetadataValue::from_static(trimtab_proto::NOT_READY);
    status.metadata_mut().insert(trimtab_proto::REASON, reason);
    status
}

/// Adds the trailer that tells the client when to try again.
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
            // Not UNAVAILABLE: clients retry it automatically, and the change may have been made.
            ProposeError::Unknown { .. } => Code::Unknown,
            ProposeError::Overloaded { .. } => Code::ResourceExhausted,
            ProposeError::TooLarge { .. } => Code::InvalidArgument,
            ProposeError::Unreadable(_) => Code::Internal,
            ProposeError::Members(refused) => from_change_error(refused),
        };
        let status = Status::new(code, error.to_string());
        match error {
            ProposeError::Overloaded { .. } => with_pushback(status),
            ProposeError::Members(ChangeError::Behind { .. }) => not_ready(status),
            _ => status,
        }
    }
}

fn from_change_error(error: &ChangeError) -> Code {
    match error {
        ChangeError::NotLeader => Code::Unavailable,
        ChangeError::Full | ChangeError::TooMany { .. } => Code::ResourceExhausted,
        ChangeError::Invalid(_) => Code::InvalidArgument,
        ChangeError::NotAMember { .. } => Code::NotFound,
        _ => Code::FailedPrecondition,
    }
}

impl From<LeaderTransferError> for Status {
    fn from(error: LeaderTransferError) -> Self {
        let code = match error {
            LeaderTransferError::NotLeader => Code::Unavailable,
            LeaderTransferError::NotAVoter { .. }
            | LeaderTransferError::NoSuccessor
            | LeaderTransferError::NotTaken { .. } => Code::FailedPrecondition,
        };
        Status::new(code, error.to_string())
    }
}

impl From<DeliverError> for Status {
    fn from(error: DeliverError) -> Self {
        let code = match &error {
            DeliverError::Refused(_) => Code::InvalidArgument,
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

/// The status for an outcome of the wrong type, which is a bug.
pub(crate) fn unexpected_outcome(outcome: &Outcome) -> Status {
    Status::internal(format!(
        "unexpected outcome {outcome:?}; please report this"
    ))
}
