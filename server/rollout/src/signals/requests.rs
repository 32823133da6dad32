//! The signal `calls`: the canary can be observed, and it serves its share of enough calls.

use prost::Message;
use trimtab_load::load::Load;
use trimtab_proto::v1::MetricUnit;
use trimtab_registry::rollout::{IfNoData, SAFE_SHARE_MAX};

use super::Comparison;
use super::counts::low_traffic;
use crate::assessment::{Assessment, Classification, Context, metric};
use crate::finding::{Finding, NoData};
use crate::interval::{Interval, Origin, Sample};
use crate::sides::Sides;
use crate::statistics::tally::Tally;
use crate::step::{DECAY, LONG_WINDOW, Phase, SETTLING, intervals_for};

/// A step needs so many calls to the canary, or more time.
const REQUESTS_MIN: u64 = 20;

/// For its weight, the canary must serve this part of what the control serves.
const SERVED_MIN: f64 = 0.8;

/// The comparison of shares remembers at least so many calls, because fewer show nothing.
const EXPECTED_MIN: f64 = 500.0;

/// The sums are over the last minutes of this step. They leave out sticky calls, because one user
/// can make most of them.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Requests {
    /// The calls that the canary has served, and those that its whole share would have been.
    #[prost(message, required, tag = "1")]
    served: Tally,
    /// The calls that the canary would be expected to have, if it served only [`SERVED_MIN`] of its
    /// share.
    #[prost(double, tag = "2")]
    minimum: f64,
    /// The variance of the number of calls in `minimum`.
    #[prost(double, tag = "3")]
    variance: f64,
    /// The number of intervals in which the canary has served too few calls, since that suspicion
    /// began.
    #[prost(uint32, tag = "4")]
    shortfall_intervals: u32,
    /// The value of `served` when it last fell short, while the canary is still suspected.
    #[prost(message, optional, tag = "6")]
    shortfall: Option<Tally>,
}

impl Comparison for Requests {
    fn start_step(&mut self) {
        self.served = Tally::default();
        self.minimum = 0.0;
        self.variance = 0.0;
    }

    fn add(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment {
        self.count(context, interval);

        let metrics = &context.metrics;
        let unreadable = metrics
            .canary
            .unresponsive_reason(&metrics.control)
            .map(Finding::NoData);
        let shortfall = self.shortfall.map(|tally| Finding::BelowShare {
            served: tally.total,
            expected: tally.requests,
        });
        let mut assessment = match unreadable.or(shortfall) {
            _ if context.ready.canary.is_empty() => {
                Assessment::new(Classification::Inconclusive, Finding::NoReadyInstance)
            }
            Some(finding) => Assessment::new(Classification::Suspected, finding),
            None => assess_missing_traffic(context)
                .or_else(|| too_few_in_step(context))
                .or_else(|| assess_unusable_counts(context))
                .unwrap_or_default(),
        };

        let requests = context.requests.map(|requests| Some(requests as f64));
        assessment.metrics = vec![metric("in the step", MetricUnit::Count, requests, None)];
        assessment
    }

    fn state(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl Requests {
    pub(super) fn new(state: &[u8]) -> Self {
        Self::decode(state).unwrap_or_default()
    }

    fn count(&mut self, context: &Context<'_>, interval: &Interval) {
        let Sides { canary, control } = &interval.sides;
        if assess_unusable_counts(context).is_some() {
            *self = Self::default();
        }
        if context.elapsed == 0
            || context.step.phase == Phase::FullTraffic
            || context.is_connecting
            || canary.coverage.min(control.coverage) == 0.0
        {
            return;
        }

        let canary_requests = started_requests(canary);
        let total_requests = canary_requests + started_requests(control);
        let share = context.step.fraction();
        // The odds that a counted call is one of the canary. They follow from the shares, and from
        // the fraction of each release's calls that is counted.
        let odds = share / (1.0 - share) * canary.coverage / control.coverage;
        let [expected, minimum] = [odds, SERVED_MIN * odds].map(|odds| odds / (1.0 + odds));

        let decay = if self.served.requests > EXPECTED_MIN {
            DECAY
        } else {
            1.0
        };
        self.served = self.served * decay + Tally::new(canary_requests, total_requests * expected);
        self.minimum = self.minimum * decay + total_requests * minimum;
        self.variance = self.variance * decay + total_requests * minimum * (1.0 - minimum);

        let surplus = self.served.total - self.minimum;
        let noise = 2.0 * self.variance.max(0.0).sqrt() + 3.0;
        if surplus < -noise {
            self.shortfall_intervals += 1;
            self.shortfall = Some(self.served);
        } else if surplus > noise || self.shortfall_intervals < SETTLING {
            // A short shortfall ends as soon as the calls are within the noise. After a shortfall
            // has lasted, only clearly enough calls end the suspicion.
            self.shortfall_intervals = 0;
            self.shortfall = None;
        }
    }
}

/// The calls that have begun in an interval, without the sticky ones.
fn started_requests(sample: &Sample) -> f64 {
    let ended = Load {
        requests: sample.load.requests + sample.cold_start_failures,
        ..sample.load
    };
    let independent = ended.independent_requests() as f64;
    let fraction = independent / (independent + ended.sticky_requests as f64).max(1.0);
    independent + fraction * sample.opened
}

fn assess_missing_traffic(context: &Context<'_>) -> Option<Assessment> {
    let clock = &context.clock;
    let plan = &context.rollout.plan;
    if !clock.is_missing_traffic() {
        return None;
    }

    if clock.baseline_requests > 0.0 {
        let finding = NoData::TrafficDropped {
            requests: clock.idle_requests,
            intervals: clock.idle_intervals,
            baseline: (clock.baseline_requests * f64::from(clock.idle_intervals)).ceil(),
        };
        return Some(Assessment::new(Classification::TooFewRequests, finding));
    }

    if plan.if_no_data == IfNoData::Continue {
        return Some(Assessment::new(Classification::Skipped, NoData::NoTraffic));
    }

    // A service that has never had a call is held after five minutes, because no wait will help.
    let classification = if clock.idle_intervals > LONG_WINDOW - SETTLING {
        Classification::Suspected
    } else {
        Classification::TooFewRequests
    };
    let Sides { canary, control } = &context.metrics;
    let mut assessment = Assessment::new(classification, NoData::NoTraffic);
    assessment.add(NoData::NoTrafficSource(canary.gap(control)));
    Some(assessment)
}

/// The answer if the canary's calls come from scrapes that cannot be used. With several workers on
/// one port, a scrape counts only the calls of one worker. And a sum over workers falls when one of
/// them crashes.
fn assess_unusable_counts(context: &Context<'_>) -> Option<Assessment> {
    let is_unusable = context.origin == Origin::Instances && context.metrics.canary.is_unusable;
    is_unusable.then(|| {
        let finding = NoData::UnusableCounts(context.metrics.canary.problem.clone());
        Assessment::new(Classification::Skipped, finding)
    })
}

/// The answer if the canary has had too few calls in this step. After five times the planned time
/// of a step, or after five minutes, the step passes with fewer calls. But a canary that has had no
/// call at all does not get a large share.
fn too_few_in_step(context: &Context<'_>) -> Option<Assessment> {
    let plan = &context.rollout.plan;
    let requests = context.requests.canary;
    if context.step.relies_on_baseline {
        return low_traffic::too_few_requests(context, requests as f64);
    }

    let is_next_safe = plan.share(context.step.index + 1) <= SAFE_SHARE_MAX;
    // The next share is still small, and the comparison with the baseline guards it. So a quiet
    // service does not have to wait for calls here.
    if is_next_safe && context.has_baseline {
        return None;
    }

    let needed =
        if context.clock.counted < LONG_WINDOW.min(5 * intervals_for(plan, plan.step_seconds)) {
            REQUESTS_MIN
        } else {
            u64::from(!is_next_safe)
        };
    (requests < needed).then(|| {
        let finding = NoData::TooFewInStep { requests, needed };
        let mut assessment = Assessment::new(Classification::TooFewRequests, finding);
        if let Some(problem) = &context.metrics.canary.problem {
            assessment.add(NoData::Scrape(problem.clone()));
        }
        assessment
    })
}
