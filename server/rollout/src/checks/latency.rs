//! The check `latency`: the canary is not much slower than its control.
//!
//! It never rolls back, because a healthy release is slower while it warms up. It compares the
//! time until the response headers of successful calls, for the same mix of methods.

use std::time::Duration;

use prost::Message;
use trimtab_load::load::Load;
use trimtab_load::rate::clearly_exceeds;
use trimtab_load::scrape::names::Figure;
use trimtab_load::table::Method;
use trimtab_load::window::Window;
use trimtab_proto::calls::{Outcome, method};
use trimtab_proto::v1::FigureUnit;

use crate::check::{Answer, Assessment, Check, Context, Start, figure};
use crate::figures::{Compared, Standing, Waited, not_judged};
use crate::sample::{Interval, Source};
use crate::statistics::method_means::{MethodMeans, sums};
use crate::statistics::sign_test;
use crate::step::{LONG_WINDOW, Step, interval_seconds};

/// Intervals are joined until both releases have so many calls.
const CALLS_MIN: u64 = 5;

/// Smaller differences never count.
const MARGIN_MS: f64 = 1.0;

/// Percentiles and single methods are noisier than the mean. So their limit is
/// higher by this factor.
const TAIL_FACTOR: f64 = 1.25;

/// An estimated mean needs so many calls to each release. It must exceed its limit by so many
/// standard deviations.
const ESTIMATE_CALLS_MIN: u64 = 300;
const SIGMAS: f64 = 3.0;

/// The canary may have so many times the open calls of the control, and so many more.
const OPEN_FACTOR: f64 = 3.0;
const OPEN_MARGIN: f64 = 20.0;

/// The calls to the canary and to the control.
type Pair = [Load; 2];

#[derive(Debug)]
struct Latency {
    window: Window<Pair>,
    /// The intervals with too few calls since the newest one in the window.
    joined: Pair,
    /// In milliseconds.
    means: MethodMeans,
    /// The mean number of calls in flight in each interval.
    open: Window<[f64; 2]>,
    /// It is added to each limit, in milliseconds.
    cold_ms: f64,
    waited: Waited,
}

pub(super) fn start(start: &Start<'_>) -> Box<dyn Check> {
    Box::new(Latency {
        window: Window::new(LONG_WINDOW),
        joined: Pair::default(),
        means: MethodMeans::new(
            |row| row.is_success() && row.sums.micros > 0,
            |sums| sums.micros as f64 / 1e3,
        ),
        open: Window::new(sign_test::INTERVALS_MIN as u32),
        cold_ms: 0.0,
        waited: start.decode(),
    })
}

impl Check for Latency {
    fn begin_step(&mut self, _: &Step) {
        self.window.clear();
        self.means.clear();
        self.open.clear();
        self.waited.clear();
        self.joined = Pair::default();
    }

    fn add(&mut self, context: &Context<'_>, interval: &Interval<'_>) {
        let loads = [interval.canary.load, interval.control.load];
        self.joined = [0, 1].map(|side| self.joined[side].merge(loads[side]));
        if self.joined.iter().all(|load| load.calls >= CALLS_MIN) {
            self.window.push(std::mem::take(&mut self.joined));
        }
        self.means.add(interval);
        let seconds = f64::from(interval_seconds(context.plan));
        self.open
            .push(loads.map(|load| load.time_in_flight.as_secs_f64() / seconds));
    }

    fn assess(&mut self, context: &Context<'_>) -> Assessment {
        self.cold_ms = cold_ms(context).unwrap_or(0.0);
        let factor = context.step.latency_limit;
        let wider = factor.map(|factor| factor * TAIL_FACTOR);
        let sum: Pair = [0, 1].map(|side| self.window.iter().map(|pair| &pair[side]).sum());
        let methods = self.means.methods();
        let in_all = [
            self.mean("mean", &methods, factor),
            self.percentile(&sum, "p95", 0.95, wider),
            self.percentile(&sum, "p99", 0.99, wider),
            estimated_mean(&sum, factor).filter(|_| context.source != Source::Instances),
            self.open_calls(&sum, factor),
        ];
        // The mix within "other" can differ between the releases.
        let named = methods
            .iter()
            .copied()
            .filter(|name| name.as_ref() != method::OTHER);
        let by_method = named.clone().filter_map(|name| {
            Some(Compared {
                subject: format!("mean latency for {name}"),
                ..self.mean(name, &[name], wider)?
            })
        });
        let by_method = by_method.collect();
        let (answer, figures) =
            self.waited
                .judge(context, in_all.into_iter().flatten().collect(), by_method);
        let answer = answer.unwrap_or_else(|| {
            let is_untimed = sum[0].successes() > 0 && methods.is_empty();
            let reason = if factor.is_none() {
                "this step has no limit"
            } else if self.cold_ms > 0.0
                && figures
                    .iter()
                    .any(|figure| figure.canary() > figure.limit() - self.cold_ms)
            {
                "the canary is slower, but its JVM still compiles. Its extra CPU time explains that"
            } else if self.means.has_enough(&methods) {
                let rare = named.filter(|name| !self.means.has_enough(&[name]));
                return (Answer::Passed, not_judged(rare.map(AsRef::as_ref)));
            } else if is_untimed && context.source != Source::Callers {
                "no latency was found: see `trimtab rollout metrics`"
            } else if is_untimed {
                "these callers report no latencies. An estimate from the calls in flight misses \
                 small slowdowns, and open streams can hide any. Instances with --metrics can \
                 report them"
            } else {
                "a comparison needs 10 intervals in which both releases had a successful call"
            };
            (Answer::NotJudged, reason.to_owned())
        });
        Assessment::new(answer, figures)
    }

    fn state(&self) -> Vec<u8> {
        self.waited.encode_to_vec()
    }
}

impl Latency {
    fn limit(&self, control: f64, factor: Option<f64>) -> Option<f64> {
        Some((control * factor?).max(control + MARGIN_MS) + self.cold_ms)
    }

    fn mean(&self, name: &str, methods: &[&Method], factor: Option<f64>) -> Option<Compared> {
        let is_beyond = |[canary, control]: [f64; 2]| {
            self.limit(control, factor)
                .is_some_and(|limit| canary > limit)
        };
        let (means, standing) = self.means.compare(methods, is_beyond)?;
        Some(in_millis(
            name,
            means,
            self.limit(means[1], factor),
            standing,
        ))
    }

    /// Histograms have neither methods nor sets. So the extra calls of the control are taken for
    /// its fastest ones, and those of the canary for its slowest ones.
    fn percentile(
        &self,
        [canary, control]: &Pair,
        name: &str,
        share: f64,
        factor: Option<f64>,
    ) -> Option<Compared> {
        let fastest = self.extra_part(1, 0.0);
        let usual = millis(
            control
                .latencies
                .quantile(fastest + share * (1.0 - fastest))?,
        );
        let limit = self.limit(usual, factor);
        let slowest = limit.map_or(0.0, |limit| self.extra_part(0, limit));
        let own = millis(canary.latencies.quantile(share * (1.0 - slowest))?);
        let standing = limit
            .filter(|limit| own > *limit)
            .map_or(Standing::Within, |limit| {
                let limit = Duration::from_micros((limit * 1e3) as u64);
                let above = |load: &Load| {
                    load.latencies.calls_from(limit) as f64 / load.latencies.calls() as f64
                };
                let timed = self
                    .window
                    .iter()
                    .filter(|pair| pair.iter().all(|load| load.latencies.calls() > 0));
                Standing::of_intervals(&Vec::from_iter(
                    timed.map(|pair| pair.each_ref().map(above)),
                ))
            });
        Some(in_millis(name, [own, usual], limit, standing))
    }

    /// The part of the calls of one release that the other has no match for. They are those of
    /// methods that it serves clearly more often, or of one set of sticky users. Only so many count
    /// as can have taken `at_least` so many milliseconds.
    fn extra_part(&self, side: usize, at_least: f64) -> f64 {
        let tables = &self.means.sum;
        let all = tables.each_ref().map(|table| table.calls().max(1) as f64);
        let bounded = |calls: f64, micros: f64| calls.min(micros / 1e3 / at_least);
        let of_methods = tables[side].methods().filter_map(|(method, _)| {
            let pair = sums(tables, method, None);
            let (calls, scale) = (pair[side].calls as f64, all[side] / all[1 - side]);
            let expected = pair[1 - side].calls as f64 * scale;
            // Both counts are random, so the variance is larger than that of one.
            clearly_exceeds(calls / (1.0 + scale), expected / (1.0 + scale))
                .then(|| bounded(calls - expected, pair[side].micros as f64))
        });
        let mut sets = tables[side].by_set(Outcome::Success);
        let of_set = if at_least > 0.0 {
            sets.sort_by_key(|set| set.micros);
            let [.., next, top] = sets;
            bounded(top.calls as f64, (top.micros - next.micros) as f64)
        } else {
            sets.sort_by_key(|set| set.calls);
            let [.., next, top] = sets;
            (top.calls - next.calls) as f64
        };
        of_methods.sum::<f64>().max(of_set) / all[side]
    }

    /// Finds streams that fall silent after their headers, and pile up. `None` within the limit.
    fn open_calls(&self, sum: &Pair, factor: Option<f64>) -> Option<Compared> {
        let scale = sum[0].calls.max(1) as f64 / sum[1].calls.max(1) as f64;
        let canary = self
            .open
            .iter()
            .map(|[canary, _]| *canary)
            .reduce(f64::min)?;
        let control = self
            .open
            .iter()
            .map(|[_, control]| *control)
            .reduce(f64::max)?;
        let limit = factor?.max(OPEN_FACTOR) * scale * (control + 1.0) + OPEN_MARGIN;
        (self.open.is_full() && canary > limit).then(|| Compared {
            figure: figure(
                "open calls",
                FigureUnit::Count,
                [canary, control, limit].map(Some),
            ),
            subject: "number of open calls".to_owned(),
            standing: Standing::Worse,
        })
    }
}

/// For callers that report only their calls in flight.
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
        1e3 * count / canary.calls as f64
    });
    let means = [canary, control].map(|load| millis(load.time_in_flight_per_call()));
    let standing = Standing::of(limit.is_some_and(|limit| means[0] > limit), || true);
    Some(in_millis("estimated mean", means, limit, standing))
}

/// The extra CPU time for each call of a JVM that still compiles. It cannot explain a longer delay.
fn cold_ms(context: &Context<'_>) -> Option<f64> {
    let [canary, control] = context.metrics.each_ref().map(|release| {
        Some(1e3 * release.counters.get(&Figure::Cpu)? / release.calls).filter(|ms| ms.is_finite())
    });
    context.metrics[0]
        .is_compiling()
        .then_some((canary? - control?).max(0.0))
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn in_millis(
    name: &str,
    [canary, control]: [f64; 2],
    limit: Option<f64>,
    standing: Standing,
) -> Compared {
    Compared {
        figure: figure(
            name,
            FigureUnit::Milliseconds,
            [Some(canary), Some(control), limit],
        ),
        subject: format!("{name} latency"),
        standing,
    }
}
