//! The usual figures of a service, and the limits that follow from them.

use prost::Message;
use trimtab_load::rate::{SLOWER_BY_MIN, clearly_exceeds};
use trimtab_load::summary::{Summary, median};
use trimtab_proto::v1::{CheckFigure, FigureUnit};
use trimtab_registry::rejection;

use crate::check::{Context, figure, part, percent};
use crate::statistics::baseline::outage_rate;

/// The calls from which the usual figures are known.
pub(super) const USUAL_CALLS_MIN: u64 = 300;

/// The limit of the mean latency, as a multiple of the usual one.
pub(super) const SLOWER: f64 = 3.0;

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Usual {
    /// The part of the calls that fail.
    #[prost(double, tag = "1")]
    failed: f64,
    /// The mean, in seconds.
    #[prost(double, optional, tag = "2")]
    latency: Option<f64>,
    /// The calls before the release has shipped, and their client errors and redirects.
    #[prost(double, tag = "3")]
    calls: f64,
    #[prost(double, tag = "4")]
    client_errors: f64,
}

impl Usual {
    /// The figures of the median minute. If the newest minute was worse, those of that minute: a
    /// repair must be able to ship during an outage.
    pub(super) fn of(minutes: &[Summary]) -> Option<Usual> {
        let last = minutes
            .first()
            .filter(|_| sum(minutes).failures.calls >= USUAL_CALLS_MIN)?;
        let mut usual = Usual {
            failed: median(minutes.iter().map(|minute| minute.failures.part()))?,
            latency: median(minutes.iter().filter_map(Summary::mean_latency)),
            ..Usual::default()
        };
        if last.failures.part() > usual.failed_limit() {
            usual.failed = last.failures.part();
        }
        if last.mean_latency() > usual.latency {
            usual.latency = last.mean_latency();
        }
        Some(usual)
    }

    pub(super) fn has_latency(self) -> bool {
        self.latency.is_some()
    }

    /// The history has no latencies that only the instances count.
    pub(super) fn take_latency(&mut self, first_calls: Usual) {
        self.latency = first_calls.latency;
    }

    /// The history has no client errors, so they are counted during the rollout.
    pub(super) fn count_client_errors(&mut self, interval: Summary) {
        self.calls += interval.failures.calls as f64;
        self.client_errors += interval.client_errors as f64;
    }

    /// Takes the failure rate of the last minutes, if the usual one was that of an outage.
    pub(super) fn forget_outage(&mut self, minutes: Summary) {
        let now = Usual {
            failed: minutes.failures.part(),
            ..*self
        };
        let calls = minutes.failures.calls as f64;
        if clearly_exceeds(self.failed * calls, now.failed_limit() * calls) {
            *self = now;
        }
    }

    pub(super) fn failed_limit(self) -> f64 {
        outage_rate(self.failed).min(1.0)
    }

    pub(super) fn latency_limit(self, context: &Context<'_>) -> Option<f64> {
        let usual = self.latency.filter(|_| !context.plan.ignores("latency"))?;
        let allowed = 1.0 + f64::from(context.plan.max_slowdown_percent) / 100.0;
        Some((usual * SLOWER.max(allowed)).max(usual + SLOWER_BY_MIN.as_secs_f64()))
    }

    /// Describes a figure that is above its limit in each part of the intervals. A part has
    /// `length` intervals.
    pub(super) fn exceeded(
        self,
        context: &Context<'_>,
        intervals: &[Summary],
        length: usize,
    ) -> Option<String> {
        let (all, parts) = (sum(intervals), || intervals.chunks(length).map(sum));
        let calls = |of: &Summary| of.failures.calls as f64;
        let rate = |name, count: fn(&Summary) -> u64, usual: f64, limit: f64| {
            let is_above = parts().all(|part| count(&part) as f64 > limit * calls(&part))
                && clearly_exceeds(count(&all) as f64, limit * calls(&all));
            is_above.then(|| {
                (
                    name,
                    [count(&all) as f64 / calls(&all), usual, limit].map(percent),
                )
            })
        };
        // Callers cause most client errors. So the limit is high, and only replaces a control.
        let client_errors = || {
            let has_no_control = context.step.index as usize == context.plan.steps.len();
            let usual = self.client_errors / self.calls.max(1.0);
            rate(
                "rate of client errors and redirects",
                |of| of.client_errors,
                usual,
                usual.midpoint(1.0),
            )
            .filter(|_| has_no_control && !context.plan.ignores("statuses"))
        };
        let latency = || {
            let limit = self.latency_limit(context);
            let limit = limit.filter(|_| parts().all(|part| part.mean_latency() > limit))?;
            Some((
                "mean latency",
                [all.mean_latency()?, self.latency?, limit].map(milliseconds),
            ))
        };
        let failures = rate(
            "failure rate",
            |of| of.failures.faults,
            self.failed,
            self.failed_limit(),
        );
        let (what, [now, usual, limit]) = failures.or_else(client_errors).or_else(latency)?;
        Some(format!(
            "with {} at {}%, the {what} of all calls to {} was {now}. Usually it is {usual}, and \
             the limit is {limit}",
            context.canary.group,
            rejection::percent(context.step.share),
            context.canary.service,
        ))
    }

    /// Both releases count as one, so they have the same values.
    pub(super) fn figures(self, context: &Context<'_>, minute: Summary) -> Vec<CheckFigure> {
        let failed = part(minute.failures);
        let values = [failed, failed, Some(self.failed_limit())];
        let mut figures = vec![figure("failed, of both", FigureUnit::Ratio, values)];
        if let mean @ Some(_) = minute.mean_latency() {
            let values =
                [mean, mean, self.latency_limit(context)].map(|seconds| Some(seconds? * 1e3));
            figures.push(figure("mean, of both", FigureUnit::Milliseconds, values));
        }
        figures
    }
}

pub(super) fn sum(intervals: &[Summary]) -> Summary {
    intervals.iter().copied().sum()
}

pub(super) fn milliseconds(seconds: f64) -> String {
    format!("{:.1} ms", seconds * 1e3)
}
