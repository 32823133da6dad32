//! Why a request is refused or a connection is closed, and the metric `trimtab_rejections_total`.

use http::HeaderMap;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::errors::{PUSHBACK, with_pushback};
use crate::net::admission::limits::{HEADERS_MAX, REQUEST_TIMEOUT};

/// The trailer with the reason of a [`AdmissionError`].
const REASON: &str = "trimtab-rejection-reason";

/// Why a request is refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum AdmissionError {
    // Without the path: a client can repeat a long one with a few bytes.
    #[error("there is no such request")]
    UnknownMethod,
    #[error(
        "this replica is too old to support field {number} of {message}; upgrade the replicas, or \
         omit the newer option"
    )]
    UnknownField { message: &'static str, number: u32 },
    /// Has the value of the header `Allow`.
    #[error("this path takes only {0}")]
    WrongHttpMethod(&'static str),
    #[error("the request has more than {HEADERS_MAX} headers")]
    TooManyHeaders,
    #[error("the request has more than {0} bytes")]
    TooLarge(usize),
    #[error("the request has too many fields; send several smaller requests, or less metadata")]
    TooManyFields,
    #[error("the request did not end within {REQUEST_TIMEOUT:?}; try again")]
    Incomplete,
    #[error("this identity has too many requests in progress on the replica; try again")]
    RequestQuota,
    #[error("one identity has at most {0} subscriptions on this replica; use another replica")]
    SubscriptionQuota(usize),
    #[error("one identity has at most {0} leases on this replica; close unused keepalive streams")]
    LeaseQuota(usize),
    #[error("this replica is near its memory limit and accepts no new callers; use another one")]
    Overload,
}

/// Why the replica closes a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CloseReason {
    /// It is new, and all permits are in use.
    Limit,
    /// A new connection got its permit.
    Evicted,
    HandshakeEvicted,
    HandshakeFailed,
    NoRequest,
    /// The client reads nothing, or answers no ping.
    Unresponsive,
    /// The client has too many unsent responses at critical memory pressure.
    Slow,
    /// The certificate was revoked, has ended, or is no longer trusted.
    Certificate,
}

/// Counts refused requests and closed connections by reason. Clones share the counters.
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
            AdmissionError::SubscriptionQuota(_) => {
                ("subscription_quota", with_pushback(exhausted(message)))
            }
            AdmissionError::LeaseQuota(_) => ("lease_quota", with_pushback(exhausted(message))),
            AdmissionError::Overload => ("overload", with_pushback(exhausted(message))),
        };

        let reason = MetadataValue::from_static(reason);
        status.metadata_mut().insert(REASON, reason);
        status
    }
}

impl RejectionMetrics {
    /// Counts the gRPC status in these headers or trailers, if it is a refusal.
    pub(super) fn count_grpc(&self, headers: &HeaderMap) {
        if let Some(code) = headers.get(Status::GRPC_STATUS) {
            self.count_status(Code::from_bytes(code.as_bytes()), headers);
        }
    }

    /// Also counts the refusals of the services behind the layers, which have no [`REASON`].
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
