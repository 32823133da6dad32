//! Maps the outcome of supervision to an exit code.

use std::fmt;
use std::process;
use std::time::Duration;

use crate::error::{CliError, ErrorReason};
use crate::output::format::format_duration;

/// Shells report death by signal as this value plus the signal number.
const SIGNAL_EXIT_BASE: u8 = 128;

/// The child's exit status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChildExit {
    Code(u8),
    Signal(u8),
}

/// Why the registry rejected the instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The registration isn't allowed, for example because the group is being torn down.
    Denied(String),
    /// A name, number or address failed validation.
    Invalid(String),
}

/// Why supervision ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Termination {
    /// The child exited, either on its own or after a shutdown signal.
    Child(ChildExit),
    /// The group was torn down, or a sidecar was asked to stop.
    Retired,
    /// No health check passed within the start timeout.
    NotReady(String),
    /// The child couldn't be started.
    StartFailed(String),
    Rejected(Rejection),
}

// === impl ChildExit ===

impl ChildExit {
    /// Returns the exit code that a shell would return.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => SIGNAL_EXIT_BASE.saturating_add(signal),
        }
    }
}

impl fmt::Display for ChildExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exited with code {code}"),
            Self::Signal(signal) => write!(f, "was terminated by signal {signal}"),
        }
    }
}

// === impl Termination ===

impl Termination {
    /// Builds the outcome for a child that didn't pass a health check within `timeout`.
    pub(crate) fn not_ready(timeout: Duration, last_failure: Option<&str>) -> Self {
        let last = last_failure.unwrap_or("no check completed");
        let timeout = format_duration(timeout);
        Self::NotReady(format!(
            "health check did not pass within {timeout}: {last}"
        ))
    }

    /// Returns the child's exit code, or 0 after a teardown or if there is no child.
    ///
    /// # Errors
    /// Fails if the child didn't start, never became ready or was rejected by the registry.
    pub(crate) fn into_exit_code(self) -> Result<process::ExitCode, CliError> {
        match self {
            Self::Child(exit) => Ok(process::ExitCode::from(exit.code())),
            // A nonzero code would make the process manager restart the release that was just torn
            // down.
            Self::Retired => Ok(process::ExitCode::SUCCESS),
            Self::NotReady(reason) => Err(CliError::new(ErrorReason::StartTimeout, reason)),
            Self::StartFailed(reason) => Err(CliError::new(ErrorReason::NotExecutable, reason)),
            Self::Rejected(Rejection::Denied(reason)) => {
                Err(CliError::new(ErrorReason::Rejected, reason))
            }
            Self::Rejected(Rejection::Invalid(reason)) => {
                Err(CliError::new(ErrorReason::InvalidArgument, reason))
            }
        }
    }
}
