//! Compares the latency of a canary with that of its control.
//!
//! This is a gate and no test: a healthy release is slower while it warms up.

use std::collections::VecDeque;
use std::time::Duration;

use trimtab_proto::latency::Latencies;

use crate::sample::Sample;
use crate::step::MINUTE;

/// The length of the window, in intervals. It is longer while it has too few calls.
pub(crate) const WINDOW: u32 = 3 * MINUTE;
const WINDOW_MAX: u32 = 60 * MINUTE;

/// The minimum number of calls of each side.
const CALLS_MIN: u64 = 300;

/// Smaller differences never count.
const MARGIN: Duration = Duration::from_millis(1);

/// The 95th percentile is noisier than the median, so its limit is higher by this factor.
const TAIL_FACTOR: f64 = 1.25;

/// An estimated mean must exceed its limit by so many standard deviations.
const SIGMAS: f64 = 3.0;

/// The latest intervals of the current step, oldest first: canary and control.
#[derive(Debug, Default)]
pub(super) struct LatencyWindow(VecDeque<[Timing; 2]>);

#[derive(Debug)]
struct Timing {
    calls: u64,
    in_flight_seconds: f64,
    /// Without trailing zeros. A long window mostly has empty ones.
    buckets: Vec<u32>,
}

#[derive(Default)]
struct Sum {
    calls: u64,
    in_flight_seconds: f64,
    latencies: Latencies,
}

/// What is known about the latencies of both sides.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Comparison {
    /// The calls are too few.
    Unknown,
    /// Callers report latencies.
    Measured { p50: Figure, p95: Figure },
    /// Callers report only their calls in flight.
    Estimated { mean: Figure },
}

/// One statistic of both sides.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Figure {
    pub(crate) canary: Duration,
    pub(crate) control: Duration,
    /// The highest value of the canary that passes. `None`: the step has no limit.
    pub(crate) limit: Option<Duration>,
}

impl LatencyWindow {
    pub(super) fn push(&mut self, canary: &Sample, control: &Sample) {
        self.0.push_back([canary, control].map(|sample| Timing {
            calls: sample.calls.saturating_sub(sample.unreachable),
            in_flight_seconds: sample.in_flight_seconds,
            buckets: sample.latencies.to_counts(),
        }));
        while self.0.len() > WINDOW_MAX as usize || self.is_oldest_unneeded() {
            self.0.pop_front();
        }
    }

    fn is_oldest_unneeded(&self) -> bool {
        let has_enough = |side: usize| {
            let calls = self.0.iter().skip(1).map(|pair| pair[side].calls);
            calls.fold(0, u64::saturating_add) >= CALLS_MIN
        };
        self.0.len() > WINDOW as usize && has_enough(0) && has_enough(1)
    }

    /// `limit` is the factor by which the canary may be slower.
    pub(super) fn compare(&self, limit: Option<f64>) -> Comparison {
        let (canary, control) = (self.sum(0), self.sum(1));
        if canary.calls.min(control.calls) < CALLS_MIN {
            Comparison::Unknown
        } else if canary.latencies.calls().min(control.latencies.calls()) >= CALLS_MIN {
            let tail_limit = limit.map(|limit| limit * TAIL_FACTOR);
            Comparison::Measured {
                p50: quantile(&canary, &control, 0.5, limit),
                p95: quantile(&canary, &control, 0.95, tail_limit),
            }
        } else {
            let mean = estimated_mean(&canary, &control, limit);
            Comparison::Estimated { mean }
        }
    }

    fn sum(&self, side: usize) -> Sum {
        let mut sum = Sum::default();
        for timing in self.0.iter().map(|pair| &pair[side]) {
            sum.calls = sum.calls.saturating_add(timing.calls);
            sum.in_flight_seconds += timing.in_flight_seconds;
            if !timing.buckets.is_empty() {
                let latencies = Latencies::from_counts(&timing.buckets);
                sum.latencies.add(&latencies.unwrap_or_default());
            }
        }
        sum
    }
}

impl Comparison {
    /// The first figure that is above its limit, with its name.
    pub(crate) fn over_limit(self) -> Option<(&'static str, Figure)> {
        let is_over =
            |(_, figure): &(_, Figure)| figure.limit.is_some_and(|limit| figure.canary > limit);
        self.figures().into_iter().find(is_over)
    }

    /// The figures with their names, the most typical first.
    pub(crate) fn figures(self) -> Vec<(&'static str, Figure)> {
        match self {
            Self::Unknown => Vec::new(),
            Self::Measured { p50, p95 } => vec![("p50", p50), ("p95", p95)],
            Self::Estimated { mean } => vec![("estimated mean latency", mean)],
        }
    }
}

fn quantile(canary: &Sum, control: &Sum, share: f64, limit: Option<f64>) -> Figure {
    let of = |sum: &Sum| sum.latencies.quantile(share).unwrap_or_default();
    let control = of(control);
    Figure {
        canary: of(canary),
        control,
        limit: limit.map(|limit| control.mul_f64(limit) + MARGIN),
    }
}

/// Little's law: the calls in flight are the rate of calls times their mean latency.
fn estimated_mean(canary: &Sum, control: &Sum, limit: Option<f64>) -> Figure {
    let mean = |seconds: f64, of: &Sum| {
        Duration::try_from_secs_f64(seconds / of.calls as f64).unwrap_or(Duration::MAX)
    };
    // Callers report each second, so both times are taken as Poisson counts. The canary's count x
    // passes while x <= expected + SIGMAS * sqrt(x + variance). This solves for x.
    let limit = limit.map(|limit| {
        let scale = limit * canary.calls as f64 / control.calls as f64;
        let expected = scale * control.in_flight_seconds;
        let variance = scale * scale * (control.in_flight_seconds + 1.0);
        let half = SIGMAS / 2.0;
        expected + SIGMAS * (half + (half * half + expected + variance).sqrt())
    });
    Figure {
        canary: mean(canary.in_flight_seconds, canary),
        control: mean(control.in_flight_seconds, control),
        limit: limit.map(|seconds| mean(seconds, canary)),
    }
}
