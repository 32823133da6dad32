//! Decides from the error of a request whether another replica may get it.

use std::error::Error as StdError;
use std::io;
use std::time::Duration;

use tonic::{Code, ConnectError, Status};

use crate::error::{AttemptError, ErrorDetails, Reason};
use crate::tls::{self, error_text};

/// The trailer in which an overloaded server sets the wait before a retry, in milliseconds.
pub(crate) const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// The maximum wait that this trailer can set.
const PUSHBACK_MAX: Duration = Duration::from_secs(2);

/// Whether a request may be sent again when its response was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// The request only reads, so it may be sent again.
    ReadOnly,
    /// The request is a change that may be sent again, because a repetition has no further effect.
    Idempotent,
    /// The request may be sent again only if it certainly reached no replica.
    OnlyIfNotSent,
}

/// What to do after a failed attempt.
pub(crate) enum Disposition {
    /// The connection was refused: try the next replica.
    Refused,
    /// Try the next replica.
    NextReplica,
    /// The replica is overloaded and refused the request. Wait for this time.
    Overloaded(Duration),
    /// Return the error, because all replicas would return it.
    Final,
    /// The request may have been processed and must not be repeated.
    Unknown,
}

pub(crate) fn classify(status: &Status, retry: Retry) -> Disposition {
    // A timeout while connecting does not count as refused. A request gives up early when all
    // replicas refuse, but a replica that is slow to accept may answer later.
    if has_cause(status, is_connect_timeout) {
        return Disposition::NextReplica;
    }
    if has_cause(status, |error| {
        error.is::<ConnectError>() || needs_tls(error)
    }) {
        return Disposition::Refused;
    }
    if was_not_processed(status) {
        return Disposition::NextReplica;
    }
    if let Some(wait) = pushback(status) {
        return Disposition::Overloaded(wait);
    }

    // Only an error of the transport has a source. Other errors are the answer of the replica,
    // except for the two codes that leave open what it has done.
    let is_response_lost = status.source().is_some()
        || matches!(status.code(), Code::DeadlineExceeded | Code::Unknown);
    if !is_response_lost {
        return Disposition::Final;
    }

    match retry {
        Retry::ReadOnly | Retry::Idempotent => Disposition::NextReplica,
        Retry::OnlyIfNotSent => Disposition::Unknown,
    }
}

/// Whether the replica reports that it has not processed the request, or was closing the connection
/// before the request was sent.
pub(crate) fn was_not_processed(status: &Status) -> bool {
    let was_not_sent = |error: &(dyn StdError + 'static)| {
        let error = error.downcast_ref::<hyper::Error>();
        error.is_some_and(hyper::Error::is_canceled)
    };
    (status.code() == Code::Unavailable && status.source().is_none())
        || has_cause(status, was_not_sent)
        || has_cause(status, is_connect_timeout)
}

/// Whether there was no connection or no response in time.
pub(crate) fn has_timed_out(status: &Status) -> bool {
    status.code() == Code::DeadlineExceeded || has_cause(status, is_connect_timeout)
}

fn is_connect_timeout(error: &(dyn StdError + 'static)) -> bool {
    matches!(
        error.downcast_ref(),
        Some(tls::ConnectError::Io(error)) if error.kind() == io::ErrorKind::TimedOut
    )
}

/// Whether the replica and this process did not accept each other's certificates, or only one of
/// them uses TLS.
pub(crate) fn is_unauthenticated(status: &Status) -> bool {
    has_cause(status, |error| {
        let refused = matches!(error.downcast_ref(), Some(tls::ConnectError::Untrusted(_)));
        refused || needs_tls(error)
    })
}

/// The wait that an overloaded replica requests.
fn pushback(status: &Status) -> Option<Duration> {
    let is_busy = status.code() == Code::ResourceExhausted && status.source().is_none();
    if !is_busy {
        return None;
    }

    let millis = status.metadata().get(PUSHBACK)?.to_str().ok()?;
    let wait = Duration::from_millis(millis.parse().ok()?);
    Some(wait.min(PUSHBACK_MAX))
}

/// Whether a server refused a connection without TLS. It has read nothing.
pub(crate) fn needs_tls(error: &(dyn StdError + 'static)) -> bool {
    let error = error.downcast_ref().and_then(h2::Error::reason);
    error == Some(h2::Reason::INADEQUATE_SECURITY)
}

/// Whether one of the causes of a status matches. After a [`ConnectError`] nothing was sent.
fn has_cause(status: &Status, matches: impl Fn(&(dyn StdError + 'static)) -> bool) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if matches(error) {
            return true;
        }
        source = error.source();
    }
    false
}

/// The error of an attempt at this endpoint.
pub(crate) fn attempt_error(endpoint: &str, status: &Status) -> AttemptError {
    let tls_required = has_cause(status, needs_tls).then_some(Reason::TlsRequired);
    AttemptError {
        endpoint: endpoint.to_owned(),
        error: describe(status),
        reason: tls_required.or(ErrorDetails::from_status(status).reason),
    }
}

/// A short description of a status: its innermost cause.
pub(crate) fn describe(status: &Status) -> String {
    if has_cause(status, needs_tls) {
        return "the replica needs TLS; set TRIMTAB_TLS".to_owned();
    }

    let mut innermost: Option<&(dyn StdError + 'static)> = status.source();
    while let Some(cause) = innermost.and_then(|error| error.source()) {
        innermost = Some(cause);
    }
    match innermost {
        Some(cause) => error_text(cause),
        None if status.message().is_empty() => format!("{:?}", status.code()),
        None => status.message().to_owned(),
    }
}
