//! Decides what to do with a supervised program. Uses no clock and does no I/O.
//!
//! ```text
//! starting ──check passes──► serving ◄──► unready          (never deregistered for a check)
//!    │                          │ asked to stop, or retired
//!    │ too late, or asked       ▼
//!    │                       draining ──callers acked──► finishing
//!    │                          │ time over, or             │ no connection is open, time over,
//!    │                          ▼ asked again               │ or asked again
//!    └─────────────────────► stopping ◄─────────────────────┘
//! any of these ──the program ends──► leaving ──deregistered──► the end
//! ```

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use crate::commands::run::event::{
    DesiredStatus, Effect, Elapsed, Input, RegistryEvent, SupervisorConfig,
};
use crate::commands::run::log_event::{LogEvent, StopReason};
use crate::commands::run::readiness::Readiness;
use crate::commands::run::termination::{ChildExit, Rejection, Termination};

/// The maximum time between checks until the first check passes.
const STARTING_INTERVAL: Duration = Duration::from_millis(250);

/// If no check has passed after this time, the error is logged.
const PENDING_AFTER: Duration = Duration::from_secs(5);

/// The minimum time between two reports of why the instance is not ready. Each new reason is a
/// write to the registry, and a check that alternates between two failures would otherwise cause a
/// write each time.
const REASON_INTERVAL: Duration = Duration::from_secs(30);

/// The time limit of the deregistration. If the deregistration takes longer, the lease expires by
/// itself.
pub(crate) const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Added to the time limit of a drain. The answer with the callers that have not acked arrives only
/// after that limit.
const DRAIN_RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// The time between two counts of the open connections.
const COUNT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// The program runs, and is registered as STARTING. Its check has not passed yet.
    Starting {
        until: Elapsed,
    },
    /// The check has passed.
    Serving,
    /// The instance is DRAINING, and the supervisor waits for the callers to ack that.
    Draining {
        until: Elapsed,
    },
    /// The supervisor waits for the calls in flight to end, by counting the open connections.
    Finishing {
        until: Elapsed,
        /// Whether all callers have acked.
        is_acked: bool,
        /// Why calls may be in flight, by the last count.
        open: Option<String>,
    },
    /// The program has received the stop signal. It is killed at `until`, which is `None` once it
    /// has been killed.
    Stopping {
        until: Option<Elapsed>,
    },
    /// The program has ended, and the instance is being deregistered.
    Deregistering {
        until: Elapsed,
        termination: Termination,
    },
    Terminated,
}

/// One supervised program.
#[derive(Debug)]
pub(crate) struct Supervisor {
    config: SupervisorConfig,
    state: State,
    readiness: Readiness,
    /// The time of the next check. `None` while a check runs, and when there are no more checks.
    check_at: Option<Elapsed>,
    /// The time at which the last check began.
    checked_at: Elapsed,
    last_failure: Option<String>,
    /// The end of the certificate that the program serves, if it is due for renewal.
    certificate_expires_at: Option<SystemTime>,
    is_pending_logged: bool,
    /// From this time on, another failure of the check is sent to the registry.
    next_reason_at: Elapsed,
    /// Whether an error about the desired status was logged.
    is_registry_error_logged: bool,
    desired: DesiredStatus,
    /// Whether the registry may have the instance, so that the end must wait for a deregistration.
    may_be_registered: bool,
    stop_reason: Option<StopReason>,
    rejection: Option<Rejection>,
    effects: VecDeque<Effect>,
}

impl Supervisor {
    /// Creates a supervisor. The supervisor starts the program at the first [`Input::Tick`].
    pub(crate) fn new(config: SupervisorConfig) -> Self {
        Self {
            state: State::Starting {
                until: config.start_timeout,
            },
            config,
            readiness: Readiness::ready(),
            check_at: Some(Elapsed::ZERO),
            checked_at: Elapsed::ZERO,
            last_failure: None,
            certificate_expires_at: None,
            is_pending_logged: false,
            next_reason_at: PENDING_AFTER,
            is_registry_error_logged: false,
            desired: DesiredStatus::Absent,
            may_be_registered: false,
            stop_reason: None,
            rejection: None,
            effects: VecDeque::from([Effect::Start]),
        }
    }

    /// Handles an input that arrived at `now`. The caller must execute the effects in their order.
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

    /// The time of the next [`Input::Tick`], if there is no earlier input.
    pub(crate) fn next_wake(&self) -> Option<Elapsed> {
        let deadline = match &self.state {
            State::Draining { until } => Some(*until + DRAIN_RESPONSE_GRACE),
            State::Starting { until }
            | State::Finishing { until, .. }
            | State::Deregistering { until, .. } => Some(*until),
            State::Stopping { until } => *until,
            State::Serving | State::Terminated => None,
        };
        deadline.into_iter().chain(self.check_at).min()
    }

    /// Starts a check that is due, and handles the deadline of the current state.
    fn handle_timers(&mut self, now: Elapsed) {
        if self.check_at.is_some_and(|due| due <= now) {
            self.check_at = None;
            self.checked_at = now;
            self.effects.push_back(Effect::Check);
        }

        match self.state.clone() {
            State::Starting { until } if until <= now => self.stop(now, StopReason::NotReady),
            State::Draining { until } if until + DRAIN_RESPONSE_GRACE <= now => {
                let reason = "the registry did not answer in time".to_owned();
                self.log(LogEvent::DrainIncomplete { reason });
                self.end_drain(now);
            }
            State::Finishing { until, open, .. } if until <= now => {
                let open = open.unwrap_or_else(|| "calls may be in flight".to_owned());
                let reason = format!("--drain-timeout is over, and {open}");
                self.log(LogEvent::DrainIncomplete { reason });
                self.end_drain(now);
            }
            State::Stopping { until: Some(until) } if until <= now => self.kill(),
            State::Deregistering { until, termination } if until <= now => {
                self.terminate(termination)
            }
            _ => {}
        }
    }

    /// Registers the instance as not ready, before its program opens the port. The registry then
    /// removes any dead instance at the same address. Otherwise the calls for that dead instance
    /// would reach this program before it is ready.
    fn on_started(&mut self, process: u32) {
        self.log(LogEvent::Started { process });
        // If the port was already open, the instance at this address may be alive. Registering now
        // would remove it, so the registration waits until this program is ready.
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
                self.config.check_interval.min(STARTING_INTERVAL)
            }
            State::Serving => {
                self.update_readiness(now, passed);
                self.config.check_interval
            }
            // The program is no longer starting or serving, so the result is ignored and no further
            // check is scheduled.
            _ => return,
        };
        self.check_at = Some(now.max(self.checked_at + interval));

        // If the check now fails for another reason than the registry knows, report the new reason.
        if let DesiredStatus::Unready(reported) = &self.desired
            && self.last_failure.as_ref() != Some(reported)
            && now >= self.next_reason_at
        {
            self.set_unready(now);
        }
    }

    fn set_unready(&mut self, now: Elapsed) {
        self.next_reason_at = now + REASON_INTERVAL;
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
        if !self.is_pending_logged && now >= PENDING_AFTER {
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

    /// Counts a check of a program that serves, and reports a change of its readiness.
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

    /// Handles a stop signal. The first one begins an orderly end. Each further one skips the
    /// current wait: for the drain, for the exit of the program, or for the deregistration.
    fn on_stop_requested(&mut self, now: Elapsed) {
        let is_repeated = self.stop_reason == Some(StopReason::Requested);
        match self.state.clone() {
            State::Draining { .. } | State::Finishing { .. } if is_repeated => {
                self.log(LogEvent::DrainSkipped);
                self.stop(now, StopReason::Requested);
            }
            State::Stopping { until: Some(_) } if is_repeated => self.kill(),
            State::Deregistering { termination, .. } if is_repeated => self.terminate(termination),
            _ => self.begin_shutdown(now, StopReason::Requested),
        }
    }

    /// Begins an orderly end. A program that serves is drained first.
    fn begin_shutdown(&mut self, now: Elapsed, reason: StopReason) {
        match self.state {
            State::Starting { .. } => self.stop(now, reason),
            State::Serving => {
                self.log(LogEvent::Draining {
                    cause: reason.clone(),
                    timeout: self.config.drain_timeout,
                });
                self.stop_reason = Some(reason);
                self.check_at = None;
                self.set_desired(DesiredStatus::Draining);
                self.state = State::Draining {
                    until: now + self.config.drain_timeout,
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
        self.log(LogEvent::Stopping {
            cause: reason.clone(),
            timeout: self.config.stop_timeout,
        });
        self.stop_reason = Some(reason);
        self.check_at = None;
        self.effects.push_back(Effect::Stop);
        self.state = State::Stopping {
            until: Some(now + self.config.stop_timeout),
        };
    }

    fn kill(&mut self) {
        self.log(LogEvent::Killed);
        self.effects.push_back(Effect::Kill);
        self.state = State::Stopping { until: None };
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

    /// Logs an error, but only once for each desired status.
    fn log_registry_error(&mut self, event: LogEvent) {
        if !self.is_registry_error_logged {
            self.is_registry_error_logged = true;
            self.log(event);
        }
    }

    /// Handles the answer to the drain, which lists the callers that have not acked it.
    fn on_drained(&mut self, now: Elapsed, result: Result<Vec<String>, String>) {
        let State::Draining { until } = self.state else {
            return;
        };

        let is_acked = result.as_ref().is_ok_and(Vec::is_empty);
        match result {
            Ok(_) if is_acked => {}
            Ok(callers) => self.log(LogEvent::DrainUnacknowledged { callers }),
            Err(reason) => self.log(LogEvent::DrainIncomplete { reason }),
        }

        // The wait for acks has used up the time of the drain, so none is left for calls in flight.
        if until <= now && !is_acked {
            return self.end_drain(now);
        }
        self.effects
            .push_back(Effect::CountConnections(self.config.drain_delay));
        self.state = State::Finishing {
            until,
            is_acked,
            open: None,
        };
    }

    fn on_connections_counted(&mut self, now: Elapsed, result: Result<usize, String>) {
        let State::Finishing { is_acked, open, .. } = &mut self.state else {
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
            Err(reason) => format!("its connections cannot be seen: {reason}"),
        };

        let is_first_count = open.is_none();
        *open = Some(reason.clone());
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

        let termination = match (&self.stop_reason, &self.rejection) {
            (Some(StopReason::Rejected), Some(rejection)) => {
                Termination::Rejected(rejection.clone())
            }
            (Some(StopReason::NotReady), _) => {
                Termination::not_ready(self.config.start_timeout, self.last_failure.as_deref())
            }
            (Some(StopReason::Retired), _) => Termination::Retired,
            _ => Termination::Child(exit),
        };
        self.deregister(now, termination);
    }

    /// Deregisters the instance, after its program has ended or has failed to start.
    fn deregister(&mut self, now: Elapsed, termination: Termination) {
        self.check_at = None;
        if self.desired != DesiredStatus::Absent {
            // The exit is reported only if the program ended by itself, without being stopped.
            let status = match (&termination, &self.stop_reason) {
                (Termination::Child(exit), None) => DesiredStatus::Exited(*exit),
                _ => DesiredStatus::Absent,
            };
            self.set_desired(status);
        }

        if self.may_be_registered {
            self.state = State::Deregistering {
                until: now + DEREGISTER_TIMEOUT,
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
