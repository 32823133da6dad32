//! The events that the supervisor logs. Each change of state is logged once.

use std::fmt;
use std::time::{Duration, SystemTime};

use crate::commands::run::termination::ChildExit;
use crate::output::format::format_duration;

/// The maximum number of callers that are named in one line. There can be thousands.
const CALLERS_SHOWN_MAX: usize = 5;

/// The reason why a program must end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The supervisor received SIGTERM or SIGINT.
    Requested,
    /// The group of the instance is being torn down.
    Retired,
    /// The check of the program did not pass in time.
    NotReady,
    /// The registry rejected the instance.
    Rejected,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LogEvent {
    Started {
        process: u32,
    },
    StartFailed {
        reason: String,
    },
    /// The check has still not passed after some time.
    CheckPending {
        reason: String,
    },
    CheckPassed {
        after: Duration,
    },
    Announced,
    Registered,
    RegistrationFailed {
        reason: String,
    },
    StatusUpdateFailed {
        reason: String,
    },
    RegistryUnavailable {
        reason: String,
    },
    RegistryAvailable,
    Unready {
        checks: u32,
        reason: String,
    },
    Ready,
    CertificateExpiring {
        expires_at: SystemTime,
    },
    CertificateRenewed,
    Draining {
        cause: StopReason,
        timeout: Duration,
    },
    /// The stop signal waits for calls that may be in flight.
    RequestsInFlight {
        reason: String,
    },
    Drained,
    DrainIncomplete {
        reason: String,
    },
    DrainUnacknowledged {
        callers: Vec<String>,
    },
    DrainSkipped,
    Stopping {
        cause: StopReason,
        timeout: Duration,
    },
    Killed,
    Exited {
        exit: ChildExit,
    },
    Deregistered,
    DeregistrationFailed {
        reason: String,
    },
}

impl LogEvent {
    /// The name of the event for scripts. It must not change.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Started { .. } => "started",
            Self::StartFailed { .. } => "start_failed",
            Self::CheckPending { .. } => "check_pending",
            Self::CheckPassed { .. } => "check_passed",
            Self::Announced => "announced",
            Self::Registered => "registered",
            Self::RegistrationFailed { .. } => "registration_failed",
            Self::StatusUpdateFailed { .. } => "status_update_failed",
            Self::RegistryUnavailable { .. } => "registry_unavailable",
            Self::RegistryAvailable => "registry_available",
            Self::Unready { .. } => "unready",
            Self::Ready => "ready",
            Self::CertificateExpiring { .. } => "certificate_expiring",
            Self::CertificateRenewed => "certificate_renewed",
            Self::Draining { .. } => "draining",
            Self::RequestsInFlight { .. } => "requests_in_flight",
            Self::Drained => "drained",
            Self::DrainIncomplete { .. } => "drain_incomplete",
            Self::DrainUnacknowledged { .. } => "drain_unacknowledged",
            Self::DrainSkipped => "drain_skipped",
            Self::Stopping { .. } => "stopping",
            Self::Killed => "killed",
            Self::Exited { .. } => "exited",
            Self::Deregistered => "deregistered",
            Self::DeregistrationFailed { .. } => "deregistration_failed",
        }
    }
}

impl fmt::Display for LogEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started { process } => write!(f, "started as process {process}"),
            Self::StartFailed { reason } => write!(f, "not started: {reason}"),
            Self::CheckPending { reason } => write!(f, "its check has not passed yet: {reason}"),
            Self::CheckPassed { after } => {
                write!(f, "its check passed after {}", format_duration(*after))
            }
            Self::Announced => write!(f, "registered as STARTING, gets no calls yet"),
            Self::Registered => write!(f, "registered"),
            Self::RegistrationFailed { reason } => {
                write!(f, "not registered, trying again: {reason}")
            }
            Self::StatusUpdateFailed { reason } => {
                write!(f, "its status could not be sent, trying again: {reason}")
            }
            Self::RegistryUnavailable { reason } => {
                write!(
                    f,
                    "the registry does not answer, trying again: {reason}. Calls continue"
                )
            }
            Self::RegistryAvailable => write!(f, "the registry answers again"),
            Self::Unready { checks, reason } => write!(
                f,
                "not ready, gets no new calls: {checks} checks failed, the last: {reason}"
            ),
            Self::Ready => write!(f, "ready again"),
            Self::CertificateExpiring { expires_at } => write!(
                f,
                "it serves a certificate with the end {}. Replace the files, then reload or restart the program",
                humantime::format_rfc3339_seconds(*expires_at)
            ),
            Self::CertificateRenewed => write!(f, "it serves a new certificate"),
            Self::Draining { cause, timeout } => {
                write!(
                    f,
                    "{cause}: draining, at most {}",
                    format_duration(*timeout)
                )
            }
            Self::RequestsInFlight { reason } => write!(f, "waiting for calls to end: {reason}"),
            Self::Drained => write!(
                f,
                "drained: every caller has confirmed, and no connection is open"
            ),
            Self::DrainIncomplete { reason } => write!(f, "not drained: {reason}"),
            Self::DrainUnacknowledged { callers } => write!(
                f,
                "not drained, these callers have not confirmed: {}",
                format_callers(callers)
            ),
            Self::DrainSkipped => write!(f, "asked to stop again: not waiting any more"),
            Self::Stopping { cause, timeout } => {
                write!(
                    f,
                    "{cause}: sending the stop signal, then waiting at most {}",
                    format_duration(*timeout)
                )
            }
            Self::Killed => write!(f, "it still runs after the stop signal: killing it"),
            Self::Exited { exit } => write!(f, "it {exit}"),
            Self::Deregistered => write!(f, "deregistered"),
            Self::DeregistrationFailed { reason } => {
                write!(f, "not deregistered, the lease ends by itself: {reason}")
            }
        }
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Requested => "asked to stop",
            Self::Retired => "its group is being torn down",
            Self::NotReady => "its check did not pass in time",
            Self::Rejected => "the registry refused it",
        })
    }
}

fn format_callers(callers: &[String]) -> String {
    let shown: Vec<&str> = callers
        .iter()
        .take(CALLERS_SHOWN_MAX)
        .map(String::as_str)
        .collect();
    match callers.len().saturating_sub(CALLERS_SHOWN_MAX) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_laggards_are_counted() {
        let callers: Vec<String> = (1..=7).map(|n| format!("c{n}")).collect();
        assert_eq!(format_callers(&callers[..2]), "c1, c2");
        assert_eq!(format_callers(&callers), "c1, c2, c3, c4, c5 and 2 more");
    }
}
