//! Peer RPC errors, classified by whether the request may have taken effect.

use std::error::Error as _;
use std::future::Future;
use std::time::Duration;

use tonic::{Code, ConnectError, Response, Status};
use trimtab_registry::replica::ReplicaId;
use trimtab_tls::connect::error_text;

#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerError {
    #[error("replica {id} is not a known peer in this cluster")]
    Unknown { id: ReplicaId },
    #[error("invalid address {address:?} for {} (expected host:port): {reason}", replica_name(*.id))]
    Address {
        id: ReplicaId,
        address: String,
        reason: String,
    },
    #[error("peers can only be reached from within a Tokio runtime")]
    NoRuntime,
    /// The connection attempt failed, so the peer never received the request.
    #[error("{} at {address} is unreachable: {reason}", replica_name(*.id))]
    NotSent {
        id: ReplicaId,
        address: String,
        reason: String,
    },
    /// The peer returned an error.
    #[error("{} at {address} rejected the request: {}", replica_name(*.id), .status.message())]
    Rejected {
        id: ReplicaId,
        address: String,
        status: Box<Status>,
    },
    /// The response was lost or timed out, so the peer may have processed the request.
    #[error("{} at {address} did not respond: {reason}", replica_name(*.id))]
    Lost {
        id: ReplicaId,
        address: String,
        reason: String,
    },
}

/// Describes a replica in an error message. Its ID may be unknown if it hasn't responded yet.
fn replica_name(id: ReplicaId) -> String {
    match id {
        ReplicaId::NONE => "the replica".to_owned(),
        id => format!("replica {id}"),
    }
}

/// Awaits an RPC with a timeout and classifies any error.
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
            reason: format!("timed out after {} ms", timeout.as_millis()),
        }),
    }
}

/// Makes an RPC, retrying once if the peer was closing the connection.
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

/// Classifies a failed RPC by whether the peer received the request.
pub(super) fn classify(id: ReplicaId, address: &str, status: Status) -> PeerError {
    let address = address.to_owned();
    // A status that tonic generated locally wraps an underlying error. If there's no such error,
    // the peer returned the status.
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
