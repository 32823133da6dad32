//! The supervisor state machine's inputs and effects.

use std::time::{Duration, SystemTime};

use crate::commands::run::log_event::LogEvent;
use crate::commands::run::readiness::Thresholds;
use crate::commands::run::termination::{ChildExit, Rejection, Termination};

/// The time since the supervisor started.
pub(crate) type Elapsed = Duration;

/// Timeouts and thresholds, taken from the command line.
#[derive(Debug, Clone)]
pub(crate) struct SupervisorConfig {
    /// Whether the port was already accepting connections before the child started.
    pub(crate) is_port_open: bool,
    pub(crate) start_timeout: Duration,
    pub(crate) check_interval: Duration,
    pub(crate) thresholds: Thresholds,
    pub(crate) drain_timeout: Duration,
    pub(crate) drain_delay: Duration,
    /// How long the child may take to exit, or `None` for a sidecar, which has no child.
    pub(crate) stop_timeout: Option<Duration>,
}

#[derive(Debug, Clone)]
pub(crate) enum Input {
    /// The child was spawned with this PID.
    Started(u32),
    StartFailed(String),
    /// A health check completed.
    Checked(Result<(), String>),
    /// A health check verified the child's certificate. Carries the expiration time if renewal is
    /// due.
    CertificateServed(Option<SystemTime>),
    /// The number of open connections to the child, or why they couldn't be counted.
    ConnectionsCounted(Result<usize, String>),
    /// SIGTERM or SIGINT.
    StopRequested,
    /// The child has exited, and there are no processes left to wait for in its process group.
    Exited(ChildExit),
    Registry(RegistryEvent),
    /// Prompts the supervisor to check its deadlines.
    Tick,
}

/// An event from the registration task.
#[derive(Debug, Clone)]
pub(crate) enum RegistryEvent {
    /// The instance was registered as STARTING and hasn't been READY yet.
    Announced,
    /// The instance is READY in the registry for the first time.
    Registered,
    /// Registration failed and will be retried.
    RegistrationFailed(String),
    /// A status update failed and will be retried. The instance is still registered.
    StatusUpdateFailed(String),
    Rejected(Rejection),
    /// The group is being torn down.
    Retired,
    /// The registry stopped responding to keepalives. Carries the latest error.
    Unavailable(String),
    /// The registry is reachable again.
    Available,
    /// The drain finished. Carries the callers that didn't ack, or an error if that list couldn't
    /// be obtained.
    Drained(Result<Vec<String>, String>),
    /// Deregistration succeeded, or couldn't be confirmed for the given reason.
    Deregistered(Result<(), String>),
}

/// The desired status of the instance in the registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DesiredStatus {
    Absent,
    /// Like `Absent`, but also reports that the child exited on its own.
    Exited(ChildExit),
    /// Registered as STARTING. Carries the reason that the instance isn't ready, or an empty string
    /// during the first few seconds.
    Unready(String),
    Ready,
    Draining,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Spawn the child. Produces [`Input::Started`] or [`Input::StartFailed`].
    Start,
    /// Run a health check. Produces [`Input::Checked`].
    Check,
    /// Count the child's open connections after this delay. Produces [`Input::ConnectionsCounted`].
    CountConnections(Duration),
    /// Report when the child's certificate expires, or `None` if it isn't due for renewal.
    ReportCertificate(Option<SystemTime>),
    SetStatus(DesiredStatus),
    /// Send the stop signal to the child's process group.
    Stop,
    /// Kill the child's process group.
    Kill,
    Log(LogEvent),
    Terminate(Termination),
}
