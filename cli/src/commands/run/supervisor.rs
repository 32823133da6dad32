//! The child's lifecycle, as a state machine with no I/O or clock.
//!
//! ```text
//! Starting ──check passes──► Serving (ready or not)
//!    │                          │ signal or teardown
//!    │ timeout, signal          ▼
//!    │ or teardown           Draining ──callers acked──► Finishing
//!    │                          │ timeout or                │ connections closed,
//!    │                          ▼ second signal             │ timeout or second signal
//!    └─────────────────────► Stopping ◄─────────────────────┘
//!
//! any of these ──child exits──► Deregistering ──deregistered or timeout──► Terminated
//! ```
//!
//! Once the child is serving, failed health checks mark the instance as not ready but never
//! deregister it.
//!
//! A sidecar has no child, so it goes straight to Deregistering instead of Stopping.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use crate::commands::run::event::{
    DesiredStatus, Effect, Elapsed, Input, RegistryEvent, SupervisorConfig,
};
use crate::commands::run::log_event::{LogEvent, StopReason};
use crate::commands::run::readiness::Readiness;
use crate::commands::run::termination::{ChildExit, Rejection, Termination};

/// Maximum health check interval until the first success.
const STARTUP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long startup health checks may fail before the error is logged and reported.
const PENDING_LOG_DELAY: Duration = Duration::from_secs(5);

/// Minimum interval between updates to the instance's not-ready reason. Without this limit, a
/// health check that alternates between two errors would cause a registry write on every run.
const REASON_UPDATE_INTERVAL: Duration = Duration::from_secs(30);

/// How long to wait for deregistration before leaving the lease to expire.
pub(crate) const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// How much longer than the drain timeout to wait for the drain's result. If some callers never
/// ack, the result that names them only arrives after the timeout.
const DRAIN_RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// How often to count open connections while waiting for in-flight requests.
const COUNT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// The child is running but hasn't passed a health check yet.
    Starting {
        deadline: Elapsed,
    },
    /// The child has passed at least one health check.
    Serving,
    /// Waiting for callers to ack that the instance is DRAINING.
    Draining {
        deadline: Elapsed,
    },
    /// Waiting for in-flight requests to complete, as indicated by their connections closing.
    Finishing {
        deadline: Elapsed,
        /// Whether all callers have acked.
        is_acked: bool,
        /// Describes the latest connection count, for log messages.
        connection_summary: Option<String>,
    },
    /// The stop signal has been sent. `deadline` is when to kill the child, or `None` once
    /// it has been killed.
    Stopping {
        deadline: Option<Elapsed>,
    },
    /// The child has exited and the instance is being deregistered.
    Deregistering {
        deadline: Elapsed,
        termination: Termination,
    },
    Terminated,
}

/// Turns [`Input`]s into [`Effect`]s for one child process.
#[derive(Debug)]
pub(crate) struct Supervisor {
    config: SupervisorConfig,
    state: State,
    readiness: Readiness,
    /// When the next health check is due. `None` while one is running and during shutdown.
    next_check_at: Option<Elapsed>,
    /// When the latest health check started.
    last_check_at: Elapsed,
    /// The error from the most recent failed health check.
    last_failure: Option<String>,
    /// When the child's certificate expires, if it's due for renewal.
    certificate_expires_at: Option<SystemTime>,
    /// Whether [`LogEvent::CheckPending`] has been logged.
    is_pending_logged: bool,
    /// Earliest time at which a new not-ready reason may be sent to the registry.
    next_reason_at: Elapsed,
    /// Whether a registry error has been logged since the desired status last changed.
    is_registry_error_logged: bool,
    desired: DesiredStatus,
    /// Whether the instance might be registered, in which case shutdown waits for deregistration.
    may_be_registered: bool,
    stop_reason: Option<StopReason>,
    rejection: Option<Rejection>,
    effects: VecDeque<Effect>,
}

impl Supervisor {
    /// Creates a supervisor that starts the child, if there is one, on the first [`Input::Tick`].
    pub(crate) fn new(config: SupervisorConfig) -> Self {
        let start = config.stop_timeout.is_some().then_some(Effect::Start);
        Self {
            state: State::Starting {
                deadline: config.start_timeout,
            },
            config,
            readiness: Readiness::ready(),
            next_check_at: Some(Elapsed::ZERO),
            last_check_at: Elapsed::ZERO,
            last_failure: None,
            certificate_expires_at: None,
            is_pending_logged: false,
            next_reason_at: PENDING_LOG_DELAY,
            is_registry_error_logged: false,
            desired: DesiredStatus::Absent,
            may_be_registered: false,
            stop_reason: None,
            rejection: None,
            effects: start.into_iter().collect(),
        }
    }

    /// Handles an input received at `now` and returns effects that must be executed in order.
    pub(crate) fn step(&mut self, now: Elapsed, input: Input) -> VecDeque<Effect> {
        if self.state == State::Terminated {
            return VecDeque::new();
        }

        match input {
            Input::Started(process) => self.on_started(process),
            Input::StartFailed(reason) => self.on_start_failed(now, reason),
            Input::Checked(result) => self.on_checked(now, result),
            Input::CertificateServed(expires_at) => self.on_certificate_served(expires_at),
            Input::ConnectionsCounted(result) => self.on_connections_counted(now, result),
            Input::StopRequested => self.on_stop_requested(now),
            Input::Exited(exit) => self.on_exited(now, exit),
            Input::Registry(event) => self.on_registry_event(now, event),
            Input::Tick => {}
        }

        self.handle_timers(now);
        std::mem::take(&mut self.effects)
    }

    /// Returns when the next [`Input::Tick`] is due, unless another input arrives first.
    pub(crate) fn next_wake(&self) -> Option<Elapsed> {
        let deadline = match &self.state {
            State::Draining { deadline } => Some(*deadline + DRAIN_RESPONSE_GRACE),
            State::Starting { deadline }
            | State::Finishing { deadline, .. }
            | State::Deregistering { deadline, .. } => Some(*deadline),
            State::Stopping { deadline } => *deadline,
            State::Serving | State::Terminated => None,
        };
        deadline.into_iter().chain(self.next_check_at).min()
    }

    /// Starts a health check if one is due, and enforces the current state's deadline.
    fn handle_timers(&mut self, now: Elapsed) {
        if self.next_check_at.is_some_and(|due| due <= now) {
            self.next_check_at = None;
            self.last_check_at = now;
            self.effects.push_back(Effect::Check);
        }

        match self.state.clone() {
            State::Starting { deadline } if deadline <= now => self.stop(now, StopReason::NotReady),
            State::Draining { deadline } if deadline + DRAIN_RESPONSE_GRACE <= now => {
                let reason = "timed out waiting for the registry".to_owned();
                self.log(LogEvent::DrainIncomplete { reason });
                self.end_drain(now);
            }
            State::Finishing {
                deadline,
                connection_summary,
                ..
            } if deadline <= now => {
                let connection_summary =
                    connection_summary.unwrap_or_else(|| "requests may be in flight".to_owned());
                let reason = format!("--drain-timeout expired while {connection_summary}");
                self.log(LogEvent::DrainIncomplete { reason });
                self.end_drain(now);
            }
            State::Stopping {
                deadline: Some(deadline),
            } if deadline <= now => self.kill(),
            State::Deregistering {
                deadline,
                termination,
            } if deadline <= now => self.terminate(termination),
            _ => {}
        }
    }

    /// Registers the instance as not ready before the child opens its port.
    ///
    /// A dead instance may still be registered at the same address, and its traffic would reach the
    /// child too early. Registering now evicts the dead instance.
    fn on_started(&mut self, process: u32) {
        self.log(LogEvent::Started { process });
        // If the port was already open, a live instance may own this address. Registering would
        // evict that instance, so don't register until the child is ready.
        if !self.config.is_port_open {
            self.may_be_registered = true;
            self.set_desired(DesiredStatus::Unready(String::new()));
        }
    }

    fn on_start_failed(&mut self, now: Elapsed, reason: String) {
        self.log(LogEvent::StartFailed {
            reason: reason.clone(),
        });
        self.deregister(now, Termination::StartFailed(reason));
    }

    fn on_checked(&mut self, now: Elapsed, result: Result<(), String>) {
        let passed = result.is_ok();
        if let Err(reason) = result {
            self.last_failure = Some(reason);
        }

        let interval = match self.state {
            State::Starting { .. } if passed => {
                self.serve(now);
                self.config.check_interval
            }
            State::Starting { .. } => {
                self.log_pending(now);
                self.config.check_interval.min(STARTUP_CHECK_INTERVAL)
            }
            State::Serving => {
                self.update_readiness(now, passed);
                self.config.check_interval
            }
            // During shutdown, ignore the result and stop scheduling checks.
            State::Draining { .. }
            | State::Finishing { .. }
            | State::Stopping { .. }
            | State::Deregistering { .. }
            | State::Terminated => return,
        };
        self.next_check_at = Some(now.max(self.last_check_at + interval));

        // Update the registry if the check is now failing for a different reason.
        if let DesiredStatus::Unready(reported_reason) = &self.desired
            && self.last_failure.as_ref() != Some(reported_reason)
            && now >= self.next_reason_at
        {
            self.set_unready(now);
        }
    }

    fn set_unready(&mut self, now: Elapsed) {
        self.next_reason_at = now + REASON_UPDATE_INTERVAL;
        let reason = self.last_failure.clone().unwrap_or_default();
        self.set_desired(DesiredStatus::Unready(reason));
    }

    fn on_certificate_served(&mut self, expires_at: Option<SystemTime>) {
        if self.certificate_expires_at != expires_at {
            self.certificate_expires_at = expires_at;
            self.effects
                .push_back(Effect::ReportCertificate(expires_at));
            self.log(match expires_at {
                Some(expires_at) => LogEvent::CertificateExpiring { expires_at },
                None => LogEvent::CertificateRenewed,
            });
        }
    }

    fn log_pending(&mut self, now: Elapsed) {
        if !self.is_pending_logged && now >= PENDING_LOG_DELAY {
            self.is_pending_logged = true;
            let reason = self.last_failure.clone().unwrap_or_default();
            self.log(LogEvent::CheckPending { reason });
        }
    }

    fn serve(&mut self, now: Elapsed) {
        self.state = State::Serving;
        self.log(LogEvent::CheckPassed { after: now });
        self.may_be_registered = true;
        self.set_desired(DesiredStatus::Ready);
    }

    /// Records a health check result while serving, and reports any readiness change.
    fn update_readiness(&mut self, now: Elapsed, passed: bool) {
        if !self.readiness.record(passed, self.config.thresholds) {
            return;
        }
        if self.readiness.is_ready() {
            self.log(LogEvent::Ready);
            self.set_desired(DesiredStatus::Ready);
        } else {
            self.log(LogEvent::Unready {
                checks: self.config.thresholds.failure_threshold.get(),
                reason: self.last_failure.clone().unwrap_or_default(),
            });
            self.set_unready(now);
        }
    }

    /// Handles SIGTERM or SIGINT. The first signal starts a graceful shutdown, and each subsequent
    /// one skips the current wait (drain, child exit or deregistration).
    fn on_stop_requested(&mut self, now: Elapsed) {
        let is_repeated = self.stop_reason == Some(StopReason::Requested);
        match self.state.clone() {
            State::Draining { .. } | State::Finishing { .. } if is_repeated => {
                self.log(LogEvent::DrainSkipped);
                self.stop(now, StopReason::Requested);
            }
            State::Stopping { deadline: Some(_) } if is_repeated => self.kill(),
            State::Deregistering { termination, .. } if is_repeated => self.terminate(termination),
            _ => self.begin_shutdown(now, StopReason::Requested),
        }
    }

    /// Starts a graceful shutdown, draining first if the child is serving.
    fn begin_shutdown(&mut self, now: Elapsed, reason: StopReason) {
        match self.state {
            State::Starting { .. } => self.stop(now, reason),
            State::Serving => {
                self.log(LogEvent::Draining {
                    cause: reason.clone(),
                    timeout: self.config.drain_timeout,
                });
                self.stop_reason = Some(reason);
                self.next_check_at = None;
                self.set_desired(DesiredStatus::Draining);
                self.state = State::Draining {
                    deadline: now + self.config.drain_timeout,
                };
            }
            State::Draining { .. }
            | State::Finishing { .. }
            | State::Stopping { .. }
            | State::Deregistering { .. } => {
                self.stop_reason = Some(reason);
            }
            State::Terminated => {}
        }
    }

    fn stop(&mut self, now: Elapsed, reason: StopReason) {
        self.stop_reason = Some(reason.clone());
        let Some(timeout) = self.config.stop_timeout else {
            let termination = self.forced_termination().unwrap_or(Termination::Retired);
            return self.deregister(now, termination);
        };

        self.log(LogEvent::Stopping {
            cause: reason,
            timeout,
        });
        self.next_check_at = None;
        self.effects.push_back(Effect::Stop);
        self.state = State::Stopping {
            deadline: Some(now + timeout),
        };
    }

    fn kill(&mut self) {
        self.log(LogEvent::Killed);
        self.effects.push_back(Effect::Kill);
        self.state = State::Stopping { deadline: None };
    }

    fn on_registry_event(&mut self, now: Elapsed, event: RegistryEvent) {
        match event {
            RegistryEvent::Announced => self.log(LogEvent::Announced),
            RegistryEvent::Registered => self.log(LogEvent::Registered),
            RegistryEvent::RegistrationFailed(reason) => {
                self.log_registry_error(LogEvent::RegistrationFailed { reason });
            }
            RegistryEvent::StatusUpdateFailed(reason) => {
                self.log_registry_error(LogEvent::StatusUpdateFailed { reason });
            }
            RegistryEvent::Unavailable(reason) => {
                self.log(LogEvent::RegistryUnavailable { reason })
            }
            RegistryEvent::Available => self.log(LogEvent::RegistryAvailable),
            RegistryEvent::Rejected(rejection) => {
                self.may_be_registered = false;
                if matches!(self.state, State::Starting { .. } | State::Serving) {
                    self.rejection = Some(rejection);
                    self.stop(now, StopReason::Rejected);
                }
            }
            RegistryEvent::Retired if self.stop_reason.is_none() => {
                self.begin_shutdown(now, StopReason::Retired);
            }
            RegistryEvent::Retired => {}
            RegistryEvent::Drained(result) => self.on_drained(now, result),
            RegistryEvent::Deregistered(result) => self.on_deregistered(result),
        }
    }

    /// Logs a registry error, at most once per desired status.
    fn log_registry_error(&mut self, event: LogEvent) {
        if !self.is_registry_error_logged {
            self.is_registry_error_logged = true;
            self.log(event);
        }
    }

    /// Handles the drain's result, which lists any callers that didn't ack.
    fn on_drained(&mut self, now: Elapsed, result: Result<Vec<String>, String>) {
        let State::Draining { deadline } = self.state else {
            return;
        };

        let is_acked = result.as_ref().is_ok_and(Vec::is_empty);
        match result {
            Ok(_) if is_acked => {}
            Ok(callers) => self.log(LogEvent::DrainUnacknowledged { callers }),
            Err(reason) => self.log(LogEvent::DrainIncomplete { reason }),
        }

        // Waiting for acks used up the drain timeout, leaving no time for in-flight requests.
        if deadline <= now && !is_acked {
            return self.end_drain(now);
        }
        self.effects
            .push_back(Effect::CountConnections(self.config.drain_delay));
        self.state = State::Finishing {
            deadline,
            is_acked,
            connection_summary: None,
        };
    }

    fn on_connections_counted(&mut self, now: Elapsed, result: Result<usize, String>) {
        let State::Finishing {
            is_acked,
            connection_summary,
            ..
        } = &mut self.state
        else {
            return;
        };

        let reason = match result {
            Ok(0) => {
                if *is_acked {
                    self.log(LogEvent::Drained);
                }
                return self.end_drain(now);
            }
            Ok(1) => "1 connection is open".to_owned(),
            Ok(count) => format!("{count} connections are open"),
            Err(reason) => format!("open connections cannot be counted: {reason}"),
        };

        let is_first_count = connection_summary.is_none();
        *connection_summary = Some(reason.clone());
        if is_first_count {
            self.log(LogEvent::RequestsInFlight { reason });
        }
        self.effects
            .push_back(Effect::CountConnections(COUNT_INTERVAL));
    }

    fn end_drain(&mut self, now: Elapsed) {
        self.stop(
            now,
            self.stop_reason.clone().unwrap_or(StopReason::Requested),
        );
    }

    fn on_deregistered(&mut self, result: Result<(), String>) {
        if !self.may_be_registered {
            return;
        }
        self.may_be_registered = false;

        self.log(match result {
            Ok(()) => LogEvent::Deregistered,
            Err(reason) => LogEvent::DeregistrationFailed { reason },
        });
        if let State::Deregistering { termination, .. } = self.state.clone() {
            self.terminate(termination);
        }
    }

    fn on_exited(&mut self, now: Elapsed, exit: ChildExit) {
        if matches!(self.state, State::Deregistering { .. }) {
            return;
        }
        self.log(LogEvent::Exited { exit });

        let termination = self.forced_termination();
        self.deregister(now, termination.unwrap_or(Termination::Child(exit)));
    }

    /// Returns the outcome if the reason for stopping determines it, however the child exits.
    fn forced_termination(&self) -> Option<Termination> {
        match self.stop_reason.as_ref()? {
            StopReason::Rejected => self.rejection.clone().map(Termination::Rejected),
            StopReason::NotReady => Some(Termination::not_ready(
                self.config.start_timeout,
                self.last_failure.as_deref(),
            )),
            StopReason::Retired => Some(Termination::Retired),
            StopReason::Requested => None,
        }
    }

    /// Deregisters the instance once no child is running.
    fn deregister(&mut self, now: Elapsed, termination: Termination) {
        self.next_check_at = None;
        if self.desired != DesiredStatus::Absent {
            // Only report the exit code if the child exited without being asked to.
            let status = match (&termination, &self.stop_reason) {
                (Termination::Child(exit), None) => DesiredStatus::Exited(*exit),
                _ => DesiredStatus::Absent,
            };
            self.set_desired(status);
        }

        if self.may_be_registered {
            self.state = State::Deregistering {
                deadline: now + DEREGISTER_TIMEOUT,
                termination,
            };
        } else {
            self.terminate(termination);
        }
    }

    fn terminate(&mut self, termination: Termination) {
        self.state = State::Terminated;
        self.effects.push_back(Effect::Terminate(termination));
    }

    fn set_desired(&mut self, status: DesiredStatus) {
        self.desired = status.clone();
        self.is_registry_error_logged = false;
        self.effects.push_back(Effect::SetStatus(status));
    }

    fn log(&mut self, event: LogEvent) {
        self.effects.push_back(Effect::Log(event));
    }
}

#[cfg(test)]
mod tests;
