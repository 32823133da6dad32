//! What a check gets, and what it answers.

use std::fmt;

use prost::Message;
use trimtab_load::rate::Rate;
use trimtab_load::summary::Summary;
use trimtab_proto::v1::{CheckFigure, FigureUnit};
use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::policy::RoutePolicy;
use trimtab_registry::rollout::{Canary, Plan};

use crate::clock::Clock;
use crate::metrics::release::Release;
use crate::sample::{Interval, Source};
use crate::step::{Step, interval_seconds};

/// One comparison for one service of a rollout.
pub(crate) trait Check: fmt::Debug + Send {
    /// Begins a step. It may be an earlier one than the last.
    fn begin_step(&mut self, _step: &Step) {}

    /// Adds an interval. Intervals without any call are left out, so they move no window.
    fn add(&mut self, _context: &Context<'_>, _interval: &Interval<'_>) {}

    /// Answers whether the step may pass. It is called after each interval.
    fn assess(&mut self, context: &Context<'_>) -> Assessment;

    /// What a new leader gets as [`Start::state`].
    fn state(&self) -> Vec<u8> {
        Vec::new()
    }
}

/// What a check is created from.
pub(crate) struct Start<'a> {
    /// Empty at the start of the rollout.
    pub(crate) state: &'a [u8],
    /// The minutes of the last hour before the rollout, the newest first.
    pub(crate) before: &'a [Summary],
}

/// The state of one service at the end of an interval.
pub(crate) struct Context<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) step: Step,
    pub(crate) canary: &'a Canary,
    pub(crate) canary_instances: Vec<&'a Instance>,
    pub(crate) control_instances: Vec<&'a Instance>,
    pub(crate) policy: RoutePolicy,
    pub(crate) clock: Clock,
    /// All intervals of this step, also the silent ones.
    pub(crate) elapsed: u32,
    /// The calls of this step to the canary and to the control.
    pub(crate) calls: [u64; 2],
    pub(crate) source: Source,
    /// What the instances of the canary and of the control count themselves.
    pub(crate) metrics: [Release; 2],
    /// The sets of sticky users that are left out of the counts of the canary.
    pub(crate) left_out: Vec<u8>,
    /// Whether callers may not have connected to the canary yet.
    pub(crate) is_connecting: bool,
    /// Whether the rollout has shipped before.
    pub(crate) has_shipped: bool,
    /// The wall clock, in milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
}

/// The answer of a check, with its reasons.
#[derive(Debug, Default)]
pub(crate) struct Assessment {
    pub(crate) answer: Answer,
    pub(crate) message: String,
    pub(crate) figures: Vec<CheckFigure>,
    /// An e-value: the evidence that the release is bad.
    pub(crate) evidence: f64,
    /// The message, if this evidence rolls the release back.
    pub(crate) rejection: String,
    /// Whether the state has changed in a way that a new leader must not lose.
    pub(crate) must_store: bool,
}

/// Of several answers, the last in this order decides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Answer {
    #[default]
    Passed,
    /// The step can pass, and the verdict says what is unknown.
    NotJudged,
    /// The step waits for more calls, unless the plan continues without data.
    NeedsCalls,
    /// The step waits for a decision that comes within minutes. That never holds the rollout.
    Observes,
    /// The step waits, and is held if that takes too long.
    Waits,
    /// The rollout is held now.
    Holds,
    StepsBack,
    /// The rollout undoes its step back at once.
    Returns,
}

impl Start<'_> {
    pub(crate) fn decode<T: Message + Default>(&self) -> T {
        T::decode(self.state).unwrap_or_default()
    }
}

impl Context<'_> {
    /// Such as "catalog v42".
    pub(crate) fn name(&self) -> String {
        format!("{} {}", self.canary.service, self.canary.group)
    }

    /// The length of some intervals, such as "60 s".
    pub(crate) fn time(&self, intervals: u32) -> String {
        format!(
            "{} s",
            intervals.saturating_mul(interval_seconds(self.plan))
        )
    }
}

impl Assessment {
    pub(crate) fn new((answer, message): (Answer, String), figures: Vec<CheckFigure>) -> Self {
        Self {
            answer,
            message,
            figures,
            ..Self::default()
        }
    }
}

/// Creates a figure from the values of the canary and the control, and the limit.
pub(crate) fn figure(
    name: &str,
    unit: FigureUnit,
    [canary, control, limit]: [Option<f64>; 3],
) -> CheckFigure {
    CheckFigure {
        name: name.to_owned(),
        unit: unit.into(),
        canary,
        control,
        limit,
    }
}

/// The part of the calls with a fault. `None` without calls.
pub(crate) fn part(rate: Rate) -> Option<f64> {
    (rate.calls > 0).then(|| rate.part())
}

pub(crate) fn percent(part: f64) -> String {
    format!("{:.2}%", 100.0 * part)
}

pub(crate) fn ready<'a>(instances: &[&'a Instance]) -> impl Iterator<Item = &'a Instance> {
    instances
        .iter()
        .copied()
        .filter(|instance| instance.status() == Status::Ready)
}
