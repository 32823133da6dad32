//! Decides whether a failed registry request can be retried on another replica.

use std::error::Error as StdError;
use std::io;
use std::time::Duration;

use tonic::{Code, ConnectError, Status};

use crate::error::{AttemptError, ErrorDetails, Reason};
use crate::tls::{self, error_text};

/// The trailer that an overloaded server uses to request a retry delay, in milliseconds.
pub(crate) const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// Cap on the retry delay that a server can request.
const PUSHBACK_MAX: Duration = Duration::from_secs(2);

/// Whether a request is safe to retry after its response is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retry {
    /// The request has no side effects, so it can always be retried.
    ReadOnly,
    /// The request is a write that is safe to apply more than once.
    Idempotent,
    /// The request can only be retried if it definitely wasn't processed.
    OnlyIfNotSent,
}

/// What to do after a failed attempt.
pub(crate) enum Disposition {
    /// The connection was refused: try the next replica.
    Refused,
    /// Try the next replica.
    NextReplica,
    /// The replica is overloaded. Retry after this delay.
    Overloaded(Duration),
    /// Return the error, since every replica would respond the same way.
    Final,
    /// The request may have been processed and isn't safe to retry.
    UnknownOutcome,
}

pub(crate) fn classify(status: &Status, retry: Retry) -> Disposition {
    // Don't treat a connect timeout as a refusal. Requests give up early when every replica
    // refuses, but a slow replica may still respond.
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

    // A status with a `source` is a transport error, so the response was lost. `DEADLINE_EXCEEDED`
    // and `UNKNOWN` also leave the outcome unknown. Any other status is the replica's definitive
    // response.
    let is_response_lost = status.source().is_some()
        || matches!(status.code(), Code::DeadlineExceeded | Code::Unknown);
    if !is_response_lost {
        return Disposition::Final;
    }

    match retry {
        Retry::ReadOnly | Retry::Idempotent => Disposition::NextReplica,
        Retry::OnlyIfNotSent => Disposition::UnknownOutcome,
    }
}

/// Returns `true` if the request was never sent, or the replica declined it with `UNAVAILABLE`.
pub(crate) fn was_not_processed(status: &Status) -> bool {
    let was_not_sent = |error: &(dyn StdError + 'static)| {
        let error = error.downcast_ref::<hyper::Error>();
        error.is_some_and(hyper::Error::is_canceled)
    };
    (status.code() == Code::Unavailable && status.source().is_none())
        || has_cause(status, was_not_sent)
        || has_cause(status, is_connect_timeout)
}

/// Returns `true` for a connect timeout or a response timeout.
pub(crate) fn has_timed_out(status: &Status) -> bool {
    status.code() == Code::DeadlineExceeded || has_cause(status, is_connect_timeout)
}

fn is_connect_timeout(error: &(dyn StdError + 'static)) -> bool {
    matches!(
        error.downcast_ref(),
        Some(tls::ConnectError::Io(error)) if error.kind() == io::ErrorKind::TimedOut
    )
}

/// Returns `true` if either side rejected the other's certificate, or only one side uses TLS.
pub(crate) fn is_unauthenticated(status: &Status) -> bool {
    has_cause(status, |error| {
        let is_untrusted = matches!(error.downcast_ref(), Some(tls::ConnectError::Untrusted(_)));
        is_untrusted || needs_tls(error)
    })
}

/// Returns the retry delay requested by an overloaded replica.
fn pushback(status: &Status) -> Option<Duration> {
    let is_overloaded = status.code() == Code::ResourceExhausted && status.source().is_none();
    if !is_overloaded {
        return None;
    }

    let millis = status.metadata().get(PUSHBACK)?.to_str().ok()?;
    let wait = Duration::from_millis(millis.parse().ok()?);
    Some(wait.min(PUSHBACK_MAX))
}

/// Returns `true` if the server rejected the connection for being plaintext. In that case, the
/// server didn't read any request.
pub(crate) fn needs_tls(error: &(dyn StdError + 'static)) -> bool {
    let reason = error.downcast_ref().and_then(h2::Error::reason);
    reason == Some(h2::Reason::INADEQUATE_SECURITY)
}

/// Returns `true` if any error in the status's source chain satisfies `matches`.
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

/// Converts a failed attempt's status into an [`AttemptError`].
pub(crate) fn attempt_error(endpoint: &str, status: &Status) -> AttemptError {
    let reason = if has_cause(status, needs_tls) {
        Some(Reason::TlsRequired)
    } else {
        ErrorDetails::from_status(status).reason
    };
    AttemptError {
        endpoint: endpoint.to_owned(),
        error: describe(status),
        reason,
    }
}

/// Returns a short description of a status, based on its root cause.
pub(crate) fn describe(status: &Status) -> String {
    if has_cause(status, needs_tls) {
        return "the replica requires TLS; set TRIMTAB_TLS".to_owned();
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
