//! Why a request to a peer failed, and whether it may have taken effect.

use std::error::Error as _;
use std::future::Future;
use std::time::Duration;

use tonic::{Code, ConnectError, Response, Status};
use trimtab_registry::replica::ReplicaId;
use trimtab_tls::connect::error_text;

#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerError {
    #[error("replica {id} is not another member of this cluster")]
    Unknown { id: ReplicaId },
    #[error("the address {address:?} of {} is not host:port: {reason}", replica_name(*.id))]
    Address {
        id: ReplicaId,
        address: String,
        reason: String,
    },
    #[error("peers can only be reached from within a Tokio runtime")]
    NoRuntime,
    /// It was not possible to connect. The peer never got the request.
    #[error("{} at {address} cannot be reached: {reason}", replica_name(*.id))]
    NotSent {
        id: ReplicaId,
        address: String,
        reason: String,
    },
    /// The peer answered with an error.
    #[error("{} at {address} refused: {}", replica_name(*.id), .status.message())]
    Rejected {
        id: ReplicaId,
        address: String,
        status: Box<Status>,
    },
    /// The answer was lost or late. The peer may have executed the request.
    #[error("{} at {address} did not answer: {reason}", replica_name(*.id))]
    Lost {
        id: ReplicaId,
        address: String,
        reason: String,
    },
}

/// The name of a replica in errors. Before a replica has answered, only its address is known.
fn replica_name(id: ReplicaId) -> String {
    match id {
        ReplicaId::NONE => "the replica".to_owned(),
        id => format!("replica {id}"),
    }
}

/// Waits at most `timeout` for the answer to a request.
pub(super) async fn with_timeout<T>(
    timeout: Duration,
    id: ReplicaId,
    address: &str,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, PeerError> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(classify(id, address, status)),
        Err(_) => Err(PeerError::Lost {
            id,
            address: address.to_owned(),
            reason: format!("no answer within {} ms", timeout.as_millis()),
        }),
    }
}

/// Makes a call. Makes it again if the peer was closing the connection.
pub(super) async fn retry_if_closing<T, F>(call: impl Fn() -> F) -> Result<Response<T>, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    match call().await {
        Err(status) if status.code() == Code::Cancelled && status.source().is_some() => {
            call().await
        }
        response => response,
    }
}

/// The error for a failed call: whether the peer got the request.
pub(super) fn classify(id: ReplicaId, address: &str, status: Status) -> PeerError {
    let address = address.to_owned();
    // A status from the peer has no source. A status that was made here has the cause as its
    // source.
    let Some(source) = status.source() else {
        return PeerError::Rejected {
            id,
            address,
            status: Box::new(status),
        };
    };

    let mut cause = Some(source);
    let mut reason = source.to_string();
    let mut is_connect = false;
    while let Some(error) = cause {
        is_connect |= error.is::<ConnectError>();
        reason = error_text(error);
        cause = error.source();
    }

    if is_connect {
        PeerError::NotSent {
            id,
            address,
            reason,
        }
    } else {
        PeerError::Lost {
            id,
            address,
            reason,
        }
    }
}
