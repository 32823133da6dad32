//! The inputs and effects of the supervisor.

use std::time::{Duration, SystemTime};

use crate::commands::run::log_event::LogEvent;
use crate::commands::run::readiness::Thresholds;
use crate::commands::run::termination::{ChildExit, Rejection, Termination};

/// The time since the supervisor started.
pub(crate) type Elapsed = Duration;

/// The settings from the flags.
#[derive(Debug, Clone)]
pub(crate) struct SupervisorConfig {
    /// Whether the port accepted connections before the program started.
    pub(crate) is_port_open: bool,
    pub(crate) start_timeout: Duration,
    pub(crate) check_interval: Duration,
    pub(crate) thresholds: Thresholds,
    pub(crate) drain_timeout: Duration,
    pub(crate) drain_delay: Duration,
    pub(crate) stop_timeout: Duration,
}

#[derive(Debug, Clone)]
pub(crate) enum Input {
    /// The program runs with this process id.
    Started(u32),
    StartFailed(String),
    /// A check ended.
    Checked(Result<(), String>),
    /// A check verified the certificate of the program. The value is the end of the certificate, if
    /// it is due for renewal.
    CertificateServed(Option<SystemTime>),
    /// The number of open connections to the program, or the reason why it is not known.
    ConnectionsCounted(Result<usize, String>),
    /// SIGTERM or SIGINT.
    StopRequested,
    /// The program ended, and no process of its group is left to wait for.
    Exited(ChildExit),
    Registry(RegistryEvent),
    /// Time has passed.
    Tick,
}

/// An event of the registration.
#[derive(Debug, Clone)]
pub(crate) enum RegistryEvent {
    /// The instance is registered as STARTING, and was never READY.
    Announced,
    /// The instance is READY in the registry for the first time.
    Registered,
    /// The instance is not registered yet. This is tried again.
    RegistrationFailed(String),
    /// The instance is registered, but its new status could not be sent. This is tried again.
    StatusUpdateFailed(String),
    Rejected(Rejection),
    /// The group is being torn down.
    Retired,
    /// The registry stopped answering keepalives. The value is the last error.
    Unavailable(String),
    /// The registry answers again.
    Available,
    /// The drain ended. The value lists the names of the callers that have not acked, or says why
    /// they are not known.
    Drained(Result<Vec<String>, String>),
    /// The instance is deregistered, or the reason why that is not known.
    Deregistered(Result<(), String>),
}

/// The desired status of the instance in the registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DesiredStatus {
    Absent,
    /// Absent, because the program has ended by itself.
    Exited(ChildExit),
    /// STARTING, with the reason. The reason is empty in the first seconds.
    Unready(String),
    Ready,
    Draining,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Start the program. The reply is [`Input::Started`] or [`Input::StartFailed`].
    Start,
    /// Run a check. The reply is [`Input::Checked`].
    Check,
    /// Count the open connections to the program after this time. The reply is [`Input::ConnectionsCounted`].
    CountConnections(Duration),
    /// Tell the registry the end of the program's certificate. `None`: it is not due for renewal.
    ReportCertificate(Option<SystemTime>),
    SetStatus(DesiredStatus),
    /// Send the stop signal to the program and the processes that it started.
    Stop,
    /// Kill the program and the processes that it started.
    Kill,
    Log(LogEvent),
    Terminate(Termination),
}
