//! How a program ended, and the resulting exit code of the supervisor.

use std::fmt;
use std::process;
use std::time::Duration;

use crate::error::{CliError, ErrorReason};
use crate::output::format::format_duration;

/// A shell adds this to the number of the signal that ended a program.
const SIGNAL_EXIT_BASE: u8 = 128;

/// How the program ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChildExit {
    Code(u8),
    Signal(u8),
}

/// The reason why the registry rejected the instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The group is being torn down.
    Denied(String),
    /// A name, number or address breaks a rule.
    Invalid(String),
}

/// How the supervision ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Termination {
    /// The program ended.
    Child(ChildExit),
    /// The program was stopped for the teardown of its group.
    Retired,
    /// The check did not pass in time.
    NotReady(String),
    /// The program could not be started.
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
            Self::Code(code) => write!(f, "exited with {code}"),
            Self::Signal(signal) => write!(f, "was ended by signal {signal}"),
        }
    }
}

// === impl Ending ===

impl Termination {
    /// Creates the ending for a program whose check did not pass `timeout` the time to start.
    pub(crate) fn not_ready(timeout: Duration, last_failure: Option<&str>) -> Self {
        let last = last_failure.unwrap_or("no check ended");
        let timeout = format_duration(timeout);
        Self::NotReady(format!(
            "the check of the program did not pass within {timeout}: {last}"
        ))
    }

    /// Returns the exit code of the program.
    ///
    /// # Errors
    /// The supervision did not end with the program.
    pub(crate) fn into_exit_code(self) -> Result<process::ExitCode, CliError> {
        match self {
            Self::Child(exit) => Ok(process::ExitCode::from(exit.code())),
            // The exit code of the program is replaced by 0. After any other code, a process
            // manager would start the release again that was just torn down.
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
