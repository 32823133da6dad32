//! Tests the supervisor with random orders of events, and with the most important orders.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::Duration;

use proptest::prelude::*;

use crate::commands::run::ending::{ChildExit, Ending, Rejection};
use crate::commands::run::event::{DesiredStatus, Effect, Input, Moment, RegistryEvent, Rules};
use crate::commands::run::log_event::LogEvent;
use crate::commands::run::readiness::Thresholds;
use crate::commands::run::supervisor::{LEAVE_WITHIN, Supervisor};

const START: Duration = Duration::from_secs(60);
const DRAIN: Duration = Duration::from_secs(10);
const DELAY: Duration = Duration::from_secs(1);
const STOP: Duration = Duration::from_secs(8);

/// The additional time that the machine may take for an answer.
const SLACK: Duration = Duration::from_secs(1);

fn rules() -> Rules {
    Rules {
        is_port_open: false,
        start_within: START,
        check_interval: Duration::from_secs(2),
        thresholds: Thresholds {
            failure_threshold: NonZeroU32::new(3).unwrap(),
            success_threshold: NonZeroU32::new(1).unwrap(),
        },
        drain_within: DRAIN,
        drain_delay: DELAY,
        stop_within: STOP,
    }
}

/// A supervisor with a simulated program, the time, and all effects so far.
struct World {
    supervisor: Supervisor,
    now: Moment,
    lives: bool,
    status: DesiredStatus,
    /// Whether a check passed.
    passed: bool,
    stopping_began: Option<Moment>,
    ended: Option<Ending>,
    logged: Vec<LogEvent>,
    done: Vec<Effect>,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            supervisor: Supervisor::new(rules()),
            now: Moment::ZERO,
            lives: false,
            status: DesiredStatus::Absent,
            passed: false,
            stopping_began: None,
            ended: None,
            logged: Vec::new(),
            done: Vec::new(),
        };
        world.give(Input::Tick);
        world
    }

    /// Like [`World::new`], but its check has passed and it is registered.
    fn serving() -> Self {
        let mut world = Self::new();
        world.check(true);
        world.tell(RegistryEvent::Registered);
        world
    }

    fn give(&mut self, input: Input) {
        let effects = self.supervisor.step(self.now, input);
        self.carry_out(effects);
    }

    fn carry_out(&mut self, effects: VecDeque<Effect>) {
        for effect in effects {
            assert_eq!(self.ended, None, "{effect:?} after the end");
            match &effect {
                Effect::Start => {
                    assert!(!self.lives, "two at once");
                    assert_eq!(self.status, DesiredStatus::Absent);
                    assert_eq!(self.stopping_began, None, "started after it was to stop");
                    self.lives = true;
                }
                Effect::Check | Effect::Count(_) | Effect::ReportCertificate(_) => {}
                Effect::SetStatus(DesiredStatus::Exited(_)) => {
                    assert!(!self.lives, "exited, but it runs");
                    self.status = DesiredStatus::Absent;
                }
                Effect::SetStatus(status) => {
                    if *status != DesiredStatus::Absent {
                        assert!(self.lives, "{status:?} of one that is dead");
                        let is_starting = matches!(status, DesiredStatus::Unready(_));
                        assert!(self.passed || is_starting, "{status:?} without a check");
                    }
                    self.status = status.clone();
                }
                Effect::Stop | Effect::Kill => assert!(self.lives),
                Effect::Log(event) => self.logged.push(event.clone()),
                Effect::End(ending) => {
                    assert!(!self.lives, "ended before the program");
                    assert_eq!(self.status, DesiredStatus::Absent);
                    self.ended = Some(ending.clone());
                }
            }
            self.done.push(effect.clone());
            if effect == Effect::Start {
                self.give(Input::Started(4711));
            }
        }
    }

    fn check(&mut self, passed: bool) {
        if passed && self.lives {
            self.passed = true;
        }
        let result = if passed {
            Ok(())
        } else {
            Err("refused".into())
        };
        self.give(Input::Checked(result));
    }

    fn tell(&mut self, news: RegistryEvent) {
        self.give(Input::Registry(news));
    }

    fn ask_to_stop(&mut self) {
        self.stopping_began.get_or_insert(self.now);
        self.give(Input::StopAsked);
    }

    fn exit(&mut self, exit: ChildExit) {
        if self.lives {
            self.lives = false;
            self.give(Input::Exited(exit));
            assert_eq!(
                self.status,
                DesiredStatus::Absent,
                "known to be dead, and not told"
            );
        }
    }

    fn pass(&mut self, time: Duration) {
        let until = self.now + time;
        let mut at_once = 0;
        while let Some(wake) = self.supervisor.next_wake().filter(|wake| *wake <= until) {
            at_once = if wake <= self.now { at_once + 1 } else { 0 };
            assert!(at_once < 4, "it does not come to rest");
            self.now = self.now.max(wake);
            self.give(Input::Tick);
        }
        self.now = until;
    }

    fn take(&mut self) -> Vec<Effect> {
        let mut done = std::mem::take(&mut self.done);
        done.retain(|effect| !matches!(effect, Effect::Log(_)));
        done
    }
}

fn status(status: DesiredStatus) -> Effect {
    Effect::SetStatus(status)
}

#[test]
fn callers_let_go_before_the_program_is_told_and_the_registry_forgets_it_last() {
    let mut world = World::serving();
    world.take();
    world.ask_to_stop();
    assert_eq!(world.take(), [status(DesiredStatus::Draining)]);
    world.pass(DRAIN / 2);
    assert_eq!(world.take(), []);
    world.tell(RegistryEvent::Drained(Ok(Vec::new())));
    assert_eq!(world.take(), [Effect::Count(DELAY)]);
    for open in [Ok(2), Err("no table".into())] {
        world.give(Input::Counted(open));
        assert!(matches!(world.take()[..], [Effect::Count(_)]));
    }
    world.give(Input::Counted(Ok(0)));
    assert_eq!(world.take(), [Effect::Stop]);
    world.exit(ChildExit::Signal(15));
    assert_eq!(world.take(), [status(DesiredStatus::Absent)]);
    world.tell(RegistryEvent::Left(Ok(())));
    let end = Effect::End(Ending::Child(ChildExit::Signal(15)));
    assert_eq!(world.take(), [end]);
}

#[test]
fn each_further_request_skips_one_wait() {
    let mut world = World::serving();
    world.ask_to_stop();
    world.take();
    world.ask_to_stop();
    assert_eq!(world.take(), [Effect::Stop]);
    world.ask_to_stop();
    assert_eq!(world.take(), [Effect::Kill]);
    world.ask_to_stop();
    assert_eq!(world.take(), []);
    world.exit(ChildExit::Signal(9));
    world.take();
    world.ask_to_stop();
    let end = Effect::End(Ending::Child(ChildExit::Signal(9)));
    assert_eq!(world.take(), [end]);
}

#[test]
fn neither_callers_nor_the_program_nor_the_registry_hold_up_the_end() {
    let mut world = World::serving();
    world.ask_to_stop();
    world.take();
    world.pass(DRAIN + SLACK);
    assert_eq!(world.take(), [Effect::Stop]);
    world.pass(STOP);
    assert_eq!(world.take(), [Effect::Kill]);
    world.exit(ChildExit::Signal(9));
    world.pass(LEAVE_WITHIN);
    assert!(world.ended.is_some());
}

#[test]
fn trouble_with_the_registry_is_told_once() {
    let mut world = World::new();
    world.check(true);
    for _ in 0..3 {
        world.tell(RegistryEvent::Unregistered("nobody there".into()));
    }
    world.tell(RegistryEvent::Registered);
    let told = |event: &&LogEvent| matches!(event, LogEvent::RegistrationFailed { .. });
    assert_eq!(world.logged.iter().filter(told).count(), 1);
}

#[derive(Debug, Clone)]
enum Happening {
    Checked(bool),
    Counted(usize),
    StopAsked,
    Exited(ChildExit),
    Told(RegistryEvent),
    Passed(u64),
}

fn news() -> impl Strategy<Value = RegistryEvent> {
    prop_oneof![
        Just(RegistryEvent::Announced),
        Just(RegistryEvent::Registered),
        Just(RegistryEvent::Unregistered("away".into())),
        Just(RegistryEvent::StatusNotSent("away".into())),
        Just(RegistryEvent::Rejected(Rejection::Invalid(
            "service".into()
        ))),
        Just(RegistryEvent::Retired),
        Just(RegistryEvent::Drained(Ok(Vec::new()))),
        Just(RegistryEvent::Drained(Err("away".into()))),
        Just(RegistryEvent::Left(Ok(()))),
    ]
}

fn happening() -> impl Strategy<Value = Happening> {
    prop_oneof![
        6 => any::<bool>().prop_map(Happening::Checked),
        2 => (0_usize..2).prop_map(Happening::Counted),
        1 => Just(Happening::StopAsked),
        2 => (0_u8..3).prop_map(|code| Happening::Exited(ChildExit::Code(code))),
        3 => news().prop_map(Happening::Told),
        6 => (0_u64..20_000).prop_map(Happening::Passed),
    ]
}

proptest! {
    /// The function that executes the effects asserts what must never happen.
    #[test]
    fn whatever_happens_it_ends_in_time_once_asked(
        happenings in prop::collection::vec(happening(), 0..60),
    ) {
        let mut world = World::new();
        for happening in happenings {
            match happening {
                Happening::Checked(passed) => world.check(passed),
                Happening::Counted(open) => world.give(Input::Counted(Ok(open))),
                Happening::StopAsked => world.ask_to_stop(),
                Happening::Exited(exit) => world.exit(exit),
                Happening::Told(news) => world.tell(news),
                Happening::Passed(millis) => world.pass(Duration::from_millis(millis)),
            }
        }
        world.ask_to_stop();
        world.pass(DRAIN + SLACK + STOP);
        world.exit(ChildExit::Signal(9));
        world.pass(LEAVE_WITHIN);
        prop_assert!(world.ended.is_some(), "{:?}", world.supervisor);
    }
}
