//! Reasons for rejecting requests and closing connections, as counted by
//! `trimtab_rejections_total`.

use http::HeaderMap;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::errors::{PUSHBACK, with_pushback};
use crate::net::admission::limits::{HEADERS_MAX, REQUEST_TIMEOUT};

/// The trailer that carries an [`AdmissionError`]'s reason code.
const REASON: &str = "trimtab-rejection-reason";

/// The reason that a request was rejected.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum AdmissionError {
    // Don't include the path in the error. HPACK lets a client repeat a long path in just a few
    // bytes, so tiny requests could produce large responses.
    #[error("unknown method or path")]
    UnknownMethod,
    #[error(
        "this replica is too old to support field {number} of {message}; upgrade the replicas, or \
         omit the newer option"
    )]
    UnknownField { message: &'static str, number: u32 },
    /// The path doesn't support the HTTP method. Contains the value for the `Allow` header.
    #[error("method not allowed; this path only supports {0}")]
    WrongHttpMethod(&'static str),
    #[error("request exceeds the limit of {HEADERS_MAX} headers")]
    TooManyHeaders,
    #[error("request exceeds the limit of {0} bytes; split it into smaller requests")]
    TooLarge(usize),
    #[error("request has too many fields; split it into smaller requests or send less metadata")]
    TooManyFields,
    #[error("timed out after {REQUEST_TIMEOUT:?} waiting for the request body; retry the request")]
    Incomplete,
    #[error("too many in-flight requests from this identity; retry later")]
    RequestQuota,
    #[error("exceeded this replica's limit of {0} subscriptions per identity; try another replica")]
    SubscriptionQuota(usize),
    #[error(
        "a message of {0} bytes doesn't fit in this identity's subscription quota; close unused \
         streams, or try another replica"
    )]
    MessageQuota(usize),
    #[error(
        "exceeded this replica's limit of {0} leases per identity; close unused keepalive streams"
    )]
    LeaseQuota(usize),
    #[error(
        "exceeded this replica's limit of {0} keepalive streams per identity; close unused streams, \
         or try another replica"
    )]
    KeepaliveQuota(usize),
    #[error(
        "this replica is near its memory limit and is rejecting new callers; try another replica"
    )]
    Overload,
}

/// The reason that the replica closed a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CloseReason {
    /// The connection limit had already been reached.
    Limit,
    /// The connection was evicted to make room for a new one.
    Evicted,
    HandshakeEvicted,
    HandshakeFailed,
    NoRequest,
    /// The client stopped reading or responding to pings.
    Unresponsive,
    /// The client read responses too slowly while memory pressure was critical.
    Slow,
    /// The client's certificate was revoked, has expired or is no longer trusted.
    Certificate,
}

/// Counts rejected requests and closed connections by reason. Clones share the same counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct RejectionMetrics(pub(crate) Family<[(&'static str, String); 1], Counter>);

impl From<AdmissionError> for Status {
    fn from(rejection: AdmissionError) -> Status {
        let message = rejection.to_string();
        let exhausted = Status::resource_exhausted;
        let (reason, mut status) = match rejection {
            AdmissionError::UnknownMethod => ("unknown_method", Status::unimplemented(message)),
            AdmissionError::UnknownField { .. } => {
                ("unknown_field", Status::unimplemented(message))
            }
            AdmissionError::WrongHttpMethod(allowed) => {
                let mut status = Status::unimplemented(message);
                let allowed = MetadataValue::from_static(allowed);
                status.metadata_mut().insert("allow", allowed);
                ("unknown_method", status)
            }
            AdmissionError::TooManyHeaders | AdmissionError::TooManyFields => {
                ("too_large", exhausted(message))
            }
            AdmissionError::TooLarge(_) => ("too_large", Status::out_of_range(message)),
            AdmissionError::Incomplete => ("incomplete", Status::unavailable(message)),
            AdmissionError::RequestQuota => ("request_quota", with_pushback(exhausted(message))),
            AdmissionError::SubscriptionQuota(_) | AdmissionError::MessageQuota(_) => {
                ("subscription_quota", with_pushback(exhausted(message)))
            }
            AdmissionError::LeaseQuota(_) | AdmissionError::KeepaliveQuota(_) => {
                ("lease_quota", with_pushback(exhausted(message)))
            }
            AdmissionError::Overload => ("overload", with_pushback(exhausted(message))),
        };

        let reason = MetadataValue::from_static(reason);
        status.metadata_mut().insert(REASON, reason);
        status
    }
}

impl RejectionMetrics {
    /// Counts the gRPC status in these headers or trailers if it's a rejection.
    pub(super) fn count_grpc(&self, headers: &HeaderMap) {
        if let Some(code) = headers.get(Status::GRPC_STATUS) {
            self.count_status(Code::from_bytes(code.as_bytes()), headers);
        }
    }

    /// Counts a status if it's a rejection. Handlers don't set the [`REASON`] trailer, so the
    /// reason for a handler's rejection is inferred from the status code.
    pub(super) fn count_status(&self, code: Code, metadata: &HeaderMap) {
        if code == Code::Ok {
            return;
        }

        let reason = metadata.get(REASON).and_then(|value| value.to_str().ok());
        match (reason, code) {
            (Some(reason), _) => self.count(reason),
            (None, Code::PermissionDenied) => self.count("permission_denied"),
            (None, Code::OutOfRange) => self.count("too_large"),
            (None, Code::ResourceExhausted) if metadata.contains_key(PUSHBACK) => {
                self.count("raft_queue");
            }
            (None, Code::ResourceExhausted) => self.count("count_limit"),
            (None, _) => {}
        }
    }

    pub(crate) fn count_close(&self, close: CloseReason) {
        self.count(match close {
            CloseReason::Limit => "connection_limit",
            CloseReason::Evicted => "connection_evicted",
            CloseReason::HandshakeEvicted => "handshake_evicted",
            CloseReason::HandshakeFailed => "handshake_failed",
            CloseReason::NoRequest => "connection_unused",
            CloseReason::Unresponsive => "connection_unresponsive",
            CloseReason::Slow => "connection_slow",
            CloseReason::Certificate => "connection_certificate",
        });
    }

    fn count(&self, reason: &str) {
        self.0.get_or_create(&[("reason", reason.to_owned())]).inc();
    }
}
