//! Tests the supervisor with random orders of events, and with the most important orders.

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

/// The additional time that the machine may take for an answer.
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
        stop_timeout: STOP,
    }
}

/// A supervisor with a simulated program, the time, and all effects so far.
struct Fixture {
    supervisor: Supervisor,
    now: Elapsed,
    is_alive: bool,
    status: DesiredStatus,
    /// Whether a check passed.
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

    /// Like [`Fixture::new`], but its check has passed and it is registered.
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
            assert_eq!(self.ended, None, "{effect:?} after the end");
            match &effect {
                Effect::Start => {
                    assert!(!self.is_alive, "two at once");
                    assert_eq!(self.status, DesiredStatus::Absent);
                    assert_eq!(self.stop_requested_at, None, "started after it was to stop");
                    self.is_alive = true;
                }
                Effect::Check | Effect::CountConnections(_) | Effect::ReportCertificate(_) => {}
                Effect::SetStatus(DesiredStatus::Exited(_)) => {
                    assert!(!self.is_alive, "exited, but it runs");
                    self.status = DesiredStatus::Absent;
                }
                Effect::SetStatus(status) => {
                    if *status != DesiredStatus::Absent {
                        assert!(self.is_alive, "{status:?} of one that is dead");
                        let is_starting = matches!(status, DesiredStatus::Unready(_));
                        assert!(self.passed || is_starting, "{status:?} without a check");
                    }
                    self.status = status.clone();
                }
                Effect::Stop | Effect::Kill => assert!(self.is_alive),
                Effect::Log(event) => self.logged.push(event.clone()),
                Effect::Terminate(termination) => {
                    assert!(!self.is_alive, "ended before the program");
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
                "known to be dead, and not told"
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
            assert!(immediate_wakes < 4, "it does not come to rest");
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
fn callers_let_go_before_the_program_is_told_and_the_registry_forgets_it_last() {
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
fn each_further_request_skips_one_wait() {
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
fn neither_callers_nor_the_program_nor_the_registry_hold_up_the_end() {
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
fn trouble_with_the_registry_is_told_once() {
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
        Just(RegistryEvent::RegistrationFailed("away".into())),
        Just(RegistryEvent::StatusUpdateFailed("away".into())),
        Just(RegistryEvent::Rejected(Rejection::Invalid(
            "service".into()
        ))),
        Just(RegistryEvent::Retired),
        Just(RegistryEvent::Drained(Ok(Vec::new()))),
        Just(RegistryEvent::Drained(Err("away".into()))),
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
    /// The function that executes the effects asserts what must never happen.
    #[test]
    fn whatever_happens_it_ends_in_time_once_asked(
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
