//! The check `latency`: the canary is not much slower than its control.
//!
//! It never rolls back, because a healthy release is slower while it warms up. A figure makes the
//! step wait if it is above its limit, and the canary is slower beyond chance.

use std::time::Duration;

use prost::Message;
use trimtab_load::load::Load;
use trimtab_load::window::Window;
use trimtab_proto::v1::{CheckFigure, FigureUnit};

use crate::check::{Answer, Assessment, Check, Context, Start, figure};
use crate::sample::Interval;
use crate::statistics::sign_test;
use crate::step::{LONG_WINDOW, Step};

/// Intervals are joined until both releases have so many calls.
const CALLS_MIN: u64 = 5;

/// Smaller differences never count.
const MARGIN: Duration = Duration::from_millis(1);

/// Percentiles are noisier than the mean, and their error is up to a quarter. So their limit is
/// higher by this factor.
const TAIL_FACTOR: f64 = 1.25;

/// An estimated mean needs so many calls to each release. It must exceed its limit by so many
/// standard deviations.
const ESTIMATE_CALLS_MIN: u64 = 300;
const SIGMAS: f64 = 3.0;

/// The calls to the canary and to the control.
type Pair = [Load; 2];

#[derive(Debug)]
struct Latency {
    window: Window<Pair>,
    /// The intervals with too few calls since the newest one in the window.
    joined: Pair,
    /// Whether the step has waited. Then only figures within their limits let it pass.
    has_waited: bool,
}

/// One figure, and whether it is worse beyond chance.
struct Compared(CheckFigure, bool);

pub(super) fn start(start: &Start<'_>) -> Box<dyn Check> {
    Box::new(Latency {
        window: Window::new(LONG_WINDOW),
        joined: Pair::default(),
        has_waited: start.decode(),
    })
}

impl Check for Latency {
    fn begin_step(&mut self, _: &Step) {
        self.window.clear();
        (self.joined, self.has_waited) = (Pair::default(), false);
    }

    fn add(&mut self, _: &Context<'_>, interval: &Interval<'_>) {
        let [canary, control] = self.joined;
        self.joined = [
            canary.merge(interval.canary.load),
            control.merge(interval.control.load),
        ];
        if self.joined.iter().all(|load| load.calls >= CALLS_MIN) {
            self.window.push(std::mem::take(&mut self.joined));
        }
    }

    fn assess(&mut self, context: &Context<'_>) -> Assessment {
        let limit = context.step.latency_limit;
        let sum: Pair = [0, 1].map(|side| self.window.iter().map(|pair| &pair[side]).sum());
        let tail = |name, share| {
            self.percentile(&sum, name, share, limit.map(|limit| limit * TAIL_FACTOR))
        };
        let all = [
            self.mean(&sum, limit),
            tail("p95", 0.95),
            tail("p99", 0.99),
            estimated_mean(&sum, limit),
        ];
        let all: Vec<Compared> = all.into_iter().flatten().collect();
        let answer = self.answer(context, &all);
        Assessment::new(
            answer,
            all.into_iter().map(|Compared(figure, _)| figure).collect(),
        )
    }

    fn state(&self) -> Vec<u8> {
        self.has_waited.encode_to_vec()
    }
}

impl Latency {
    fn answer(&mut self, context: &Context<'_>, all: &[Compared]) -> (Answer, String) {
        let mut above = all
            .iter()
            .filter(|Compared(figure, _)| figure.limit.is_some() && figure.canary > figure.limit);
        let first_above = above
            .clone()
            .next()
            .map(|Compared(figure, _)| describe(context, figure));
        if let Some(Compared(figure, _)) =
            above.find(|Compared(_, is_worse)| *is_worse || self.has_waited)
        {
            self.has_waited |= context.clock.counted >= context.step.intervals;
            return (Answer::Waits, describe(context, figure));
        }
        let (intervals, needed) = (self.timed().count(), sign_test::INTERVALS_MIN);
        match first_above {
            Some(text) if intervals < needed => (
                Answer::NeedsCalls,
                format!("{text}. More calls must show whether that is chance"),
            ),
            Some(text) => (Answer::Passed, format!("{text}. That may be chance")),
            None if context.step.latency_limit.is_none() => {
                (Answer::NotJudged, "this step has no limit".to_owned())
            }
            None if intervals >= needed => (Answer::Passed, String::new()),
            None if intervals == 0 && self.window.iter().len() > 0 => {
                let message = "only the client crate reports latencies. An estimate from the calls \
                    in flight misses small slowdowns, and open streams can hide any";
                (Answer::NotJudged, message.to_owned())
            }
            None => {
                let message = format!(
                    "both releases had enough calls in {intervals} intervals, and a comparison needs {needed}"
                );
                (Answer::NotJudged, message)
            }
        }
    }

    /// The intervals in which both releases have reported latencies.
    fn timed(&self) -> impl Iterator<Item = &Pair> {
        self.window
            .iter()
            .filter(|pair| pair.iter().all(|load| !load.latency_total.is_zero()))
    }

    fn is_worse(&self, of: impl Fn(&Load) -> f64) -> bool {
        sign_test::is_worse(self.timed().map(|pair| pair.each_ref().map(&of)))
    }

    fn mean(&self, [canary, control]: &Pair, factor: Option<f64>) -> Option<Compared> {
        let (canary, control) = (canary.mean_latency()?, control.mean_latency()?);
        let limit = factor.map(|factor| limit(control, factor));
        let mean = |load: &Load| load.mean_latency().unwrap_or_default().as_secs_f64();
        let is_worse = limit.is_some_and(|limit| canary > limit && self.is_worse(mean));
        Some(Compared(
            in_millis("mean", canary, control, limit),
            is_worse,
        ))
    }

    fn percentile(
        &self,
        [canary, control]: &Pair,
        name: &str,
        share: f64,
        factor: Option<f64>,
    ) -> Option<Compared> {
        let (canary, control) = (
            canary.latencies.quantile(share)?,
            control.latencies.quantile(share)?,
        );
        let limit = factor.map(|factor| limit(control, factor));
        let is_worse = limit.is_some_and(|limit| {
            let above = |load: &Load| {
                load.latencies.calls_from(limit) as f64 / load.latencies.calls().max(1) as f64
            };
            canary > limit && self.is_worse(above)
        });
        Some(Compared(in_millis(name, canary, control, limit), is_worse))
    }
}

/// For callers that report only their calls in flight. It also finds calls that pile up.
fn estimated_mean([canary, control]: &Pair, factor: Option<f64>) -> Option<Compared> {
    if canary.is_timed() || canary.calls.min(control.calls) < ESTIMATE_CALLS_MIN {
        return None;
    }
    // Callers report each second, so both times are taken as Poisson counts. The canary's count x
    // passes while x <= expected + SIGMAS * sqrt(x + variance). This solves for x.
    let limit = factor.map(|factor| {
        let scale = factor * canary.calls as f64 / control.calls as f64;
        let expected = scale * control.time_in_flight.as_secs_f64();
        let (variance, half) = (scale * (expected + scale), SIGMAS / 2.0);
        let count = expected + SIGMAS * (half + (half * half + expected + variance).sqrt());
        seconds(count / canary.calls as f64)
    });
    let [canary, control] = [canary, control].map(Load::time_in_flight_per_call);
    Some(Compared(
        in_millis("estimated mean", canary, control, limit),
        true,
    ))
}

fn limit(control: Duration, factor: f64) -> Duration {
    seconds(control.as_secs_f64() * factor).max(control.saturating_add(MARGIN))
}

fn seconds(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}

fn in_millis(
    name: &str,
    canary: Duration,
    control: Duration,
    limit: Option<Duration>,
) -> CheckFigure {
    let values = [Some(canary), Some(control), limit].map(|time| Some(time?.as_secs_f64() * 1e3));
    figure(name, FigureUnit::Milliseconds, values)
}

fn describe(context: &Context<'_>, figure: &CheckFigure) -> String {
    format!(
        "the {} latency of {} is {:.1} ms, that of {} {:.1} ms, and the limit {:.1} ms",
        figure.name,
        context.name(),
        figure.canary(),
        context.canary.control_names(),
        figure.control(),
        figure.limit(),
    )
}
