//! Tests the supervisor against key shutdown sequences and randomized event orders.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::Duration;

use proptest::prelude::*;

use crate::commands::run::event::{
    DesiredStatus, Effect, Elapsed, Input, RegistryEvent, SupervisorConfig,
};
use crate::commands::run::log_event::LogEvent;
use crate::commands::run::readiness::Thresholds;
use crate::commands::run::supervisor::{DEREGISTER_TIMEOUT, Supervisor};
use crate::commands::run::termination::{ChildExit, Rejection, Termination};

const START: Duration = Duration::from_secs(60);
const DRAIN: Duration = Duration::from_secs(10);
const DELAY: Duration = Duration::from_secs(1);
const STOP: Duration = Duration::from_secs(8);

/// Margin for the supervisor's grace period after the drain timeout.
const SLACK: Duration = Duration::from_secs(1);

fn config() -> SupervisorConfig {
    SupervisorConfig {
        is_port_open: false,
        start_timeout: START,
        check_interval: Duration::from_secs(2),
        thresholds: Thresholds {
            failure_threshold: NonZeroU32::new(3).unwrap(),
            success_threshold: NonZeroU32::new(1).unwrap(),
        },
        drain_timeout: DRAIN,
        drain_delay: DELAY,
        stop_timeout: Some(STOP),
    }
}

/// Drives a supervisor with a simulated child and clock, recording its effects.
struct Fixture {
    supervisor: Supervisor,
    now: Elapsed,
    is_alive: bool,
    status: DesiredStatus,
    /// Whether any health check has passed.
    passed: bool,
    stop_requested_at: Option<Elapsed>,
    ended: Option<Termination>,
    logged: Vec<LogEvent>,
    executed: Vec<Effect>,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self {
            supervisor: Supervisor::new(config()),
            now: Elapsed::ZERO,
            is_alive: false,
            status: DesiredStatus::Absent,
            passed: false,
            stop_requested_at: None,
            ended: None,
            logged: Vec::new(),
            executed: Vec::new(),
        };
        fixture.step(Input::Tick);
        fixture
    }

    /// Returns a fixture whose child is healthy and registered.
    fn serving() -> Self {
        let mut fixture = Self::new();
        fixture.check(true);
        fixture.notify(RegistryEvent::Registered);
        fixture
    }

    fn step(&mut self, input: Input) {
        let effects = self.supervisor.step(self.now, input);
        self.execute(effects);
    }

    fn execute(&mut self, effects: VecDeque<Effect>) {
        for effect in effects {
            assert_eq!(self.ended, None, "{effect:?} after termination");
            match &effect {
                Effect::Start => {
                    assert!(!self.is_alive, "child started twice");
                    assert_eq!(self.status, DesiredStatus::Absent);
                    assert_eq!(self.stop_requested_at, None, "started after a stop request");
                    self.is_alive = true;
                }
                Effect::Check | Effect::CountConnections(_) | Effect::ReportCertificate(_) => {}
                Effect::SetStatus(DesiredStatus::Exited(_)) => {
                    assert!(!self.is_alive, "exit reported for a running child");
                    self.status = DesiredStatus::Absent;
                }
                Effect::SetStatus(status) => {
                    if *status != DesiredStatus::Absent {
                        assert!(self.is_alive, "{status:?} for a dead child");
                        let is_starting = matches!(status, DesiredStatus::Unready(_));
                        assert!(self.passed || is_starting, "{status:?} without a check");
                    }
                    self.status = status.clone();
                }
                Effect::Stop | Effect::Kill => assert!(self.is_alive),
                Effect::Log(event) => self.logged.push(event.clone()),
                Effect::Terminate(termination) => {
                    assert!(!self.is_alive, "terminated before the child exited");
                    assert_eq!(self.status, DesiredStatus::Absent);
                    self.ended = Some(termination.clone());
                }
            }
            self.executed.push(effect.clone());
            if effect == Effect::Start {
                self.step(Input::Started(4711));
            }
        }
    }

    fn check(&mut self, passed: bool) {
        if passed && self.is_alive {
            self.passed = true;
        }
        let result = if passed {
            Ok(())
        } else {
            Err("refused".into())
        };
        self.step(Input::Checked(result));
    }

    fn notify(&mut self, event: RegistryEvent) {
        self.step(Input::Registry(event));
    }

    fn request_stop(&mut self) {
        self.stop_requested_at.get_or_insert(self.now);
        self.step(Input::StopRequested);
    }

    fn exit(&mut self, exit: ChildExit) {
        if self.is_alive {
            self.is_alive = false;
            self.step(Input::Exited(exit));
            assert_eq!(
                self.status,
                DesiredStatus::Absent,
                "dead child was not deregistered"
            );
        }
    }

    fn advance(&mut self, time: Duration) {
        let until = self.now + time;
        let mut immediate_wakes = 0;
        while let Some(wake) = self.supervisor.next_wake().filter(|wake| *wake <= until) {
            immediate_wakes = if wake <= self.now {
                immediate_wakes + 1
            } else {
                0
            };
            assert!(immediate_wakes < 4, "supervisor is busy-looping");
            self.now = self.now.max(wake);
            self.step(Input::Tick);
        }
        self.now = until;
    }

    fn take(&mut self) -> Vec<Effect> {
        let mut executed = std::mem::take(&mut self.executed);
        executed.retain(|effect| !matches!(effect, Effect::Log(_)));
        executed
    }
}

fn status(status: DesiredStatus) -> Effect {
    Effect::SetStatus(status)
}

#[test]
fn shutdown_drains_then_stops_then_deregisters() {
    let mut fixture = Fixture::serving();
    fixture.take();
    fixture.request_stop();
    assert_eq!(fixture.take(), [status(DesiredStatus::Draining)]);
    fixture.advance(DRAIN / 2);
    assert_eq!(fixture.take(), []);
    fixture.notify(RegistryEvent::Drained(Ok(Vec::new())));
    assert_eq!(fixture.take(), [Effect::CountConnections(DELAY)]);
    for open in [Ok(2), Err("no table".into())] {
        fixture.step(Input::ConnectionsCounted(open));
        assert!(matches!(fixture.take()[..], [Effect::CountConnections(_)]));
    }
    fixture.step(Input::ConnectionsCounted(Ok(0)));
    assert_eq!(fixture.take(), [Effect::Stop]);
    fixture.exit(ChildExit::Signal(15));
    assert_eq!(fixture.take(), [status(DesiredStatus::Absent)]);
    fixture.notify(RegistryEvent::Deregistered(Ok(())));
    let end = Effect::Terminate(Termination::Child(ChildExit::Signal(15)));
    assert_eq!(fixture.take(), [end]);
}

#[test]
fn each_additional_signal_skips_one_wait() {
    let mut fixture = Fixture::serving();
    fixture.request_stop();
    fixture.take();
    fixture.request_stop();
    assert_eq!(fixture.take(), [Effect::Stop]);
    fixture.request_stop();
    assert_eq!(fixture.take(), [Effect::Kill]);
    fixture.request_stop();
    assert_eq!(fixture.take(), []);
    fixture.exit(ChildExit::Signal(9));
    fixture.take();
    fixture.request_stop();
    let end = Effect::Terminate(Termination::Child(ChildExit::Signal(9)));
    assert_eq!(fixture.take(), [end]);
}

#[test]
fn every_shutdown_phase_times_out() {
    let mut fixture = Fixture::serving();
    fixture.request_stop();
    fixture.take();
    fixture.advance(DRAIN + SLACK);
    assert_eq!(fixture.take(), [Effect::Stop]);
    fixture.advance(STOP);
    assert_eq!(fixture.take(), [Effect::Kill]);
    fixture.exit(ChildExit::Signal(9));
    fixture.advance(DEREGISTER_TIMEOUT);
    assert!(fixture.ended.is_some());
}

#[test]
fn sidecar_drains_and_deregisters_without_starting_or_stopping_anything() {
    let mut sidecar = Supervisor::new(SupervisorConfig {
        stop_timeout: None,
        ..config()
    });
    let mut step = |input: Input| {
        let mut effects = Vec::from(sidecar.step(Elapsed::ZERO, input));
        effects.retain(|effect| !matches!(effect, Effect::Log(_)));
        effects
    };

    assert_eq!(step(Input::Tick), [Effect::Check]);
    assert_eq!(step(Input::Checked(Ok(()))), [status(DesiredStatus::Ready)]);
    assert_eq!(
        step(Input::StopRequested),
        [status(DesiredStatus::Draining)]
    );
    let drained = Input::Registry(RegistryEvent::Drained(Ok(Vec::new())));
    assert_eq!(step(drained), [Effect::CountConnections(DELAY)]);
    let idle = Input::ConnectionsCounted(Ok(0));
    assert_eq!(step(idle), [status(DesiredStatus::Absent)]);
    let deregistered = Input::Registry(RegistryEvent::Deregistered(Ok(())));
    assert_eq!(
        step(deregistered),
        [Effect::Terminate(Termination::Retired)]
    );
}

#[test]
fn repeated_registry_errors_are_logged_once() {
    let mut fixture = Fixture::new();
    fixture.check(true);
    for _ in 0..3 {
        fixture.notify(RegistryEvent::RegistrationFailed("nobody there".into()));
    }
    fixture.notify(RegistryEvent::Registered);
    let reported = |event: &&LogEvent| matches!(event, LogEvent::RegistrationFailed { .. });
    assert_eq!(fixture.logged.iter().filter(reported).count(), 1);
}

#[derive(Debug, Clone)]
enum Action {
    Checked(bool),
    ConnectionsCounted(usize),
    StopRequested,
    Exited(ChildExit),
    Registry(RegistryEvent),
    Advance(u64),
}

fn registry_event() -> impl Strategy<Value = RegistryEvent> {
    prop_oneof![
        Just(RegistryEvent::Announced),
        Just(RegistryEvent::Registered),
        Just(RegistryEvent::RegistrationFailed("unavailable".into())),
        Just(RegistryEvent::StatusUpdateFailed("unavailable".into())),
        Just(RegistryEvent::Rejected(Rejection::Invalid(
            "service".into()
        ))),
        Just(RegistryEvent::Retired),
        Just(RegistryEvent::Drained(Ok(Vec::new()))),
        Just(RegistryEvent::Drained(Err("unavailable".into()))),
        Just(RegistryEvent::Deregistered(Ok(()))),
    ]
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        6 => any::<bool>().prop_map(Action::Checked),
        2 => (0_usize..2).prop_map(Action::ConnectionsCounted),
        1 => Just(Action::StopRequested),
        2 => (0_u8..3).prop_map(|code| Action::Exited(ChildExit::Code(code))),
        3 => registry_event().prop_map(Action::Registry),
        6 => (0_u64..20_000).prop_map(Action::Advance),
    ]
}

proptest! {
    /// `Fixture::execute` also asserts the safety invariants on every effect.
    #[test]
    fn shutdown_completes_in_time_after_any_event_sequence(
        actions in prop::collection::vec(action(), 0..60),
    ) {
        let mut fixture = Fixture::new();
        for action in actions {
            match action {
                Action::Checked(passed) => fixture.check(passed),
                Action::ConnectionsCounted(open) => fixture.step(Input::ConnectionsCounted(Ok(open))),
                Action::StopRequested => fixture.request_stop(),
                Action::Exited(exit) => fixture.exit(exit),
                Action::Registry(event) => fixture.notify(event),
                Action::Advance(millis) => fixture.advance(Duration::from_millis(millis)),
            }
        }
        fixture.request_stop();
        fixture.advance(DRAIN + SLACK + STOP);
        fixture.exit(ChildExit::Signal(9));
        fixture.advance(DEREGISTER_TIMEOUT);
        prop_assert!(fixture.ended.is_some(), "{:?}", fixture.supervisor);
    }
}
