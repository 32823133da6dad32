//! The `restarts` signal, which checks whether canary instances crash more often than the
//! control's.
//!
//! The registry records each restart. Restarts that occur close together are grouped into one
//! *event*, since a machine failure can take down several instances. The evidence is a likelihood
//! ratio based on which release each event affected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trimtab_proto::v1::MetricUnit;
use trimtab_registry::instance::SIDECAR_KEY;
use trimtab_registry::name::InstanceId;
use trimtab_registry::rollout::Restart;
use trimtab_registry::timestamp::Timestamp;

use super::{Comparison, EVIDENCE_THRESHOLD};
use crate::assessment::{Assessment, Classification, Context, metric};
use crate::finding::{Finding, NoData};
use crate::interval::Interval;
use crate::sides::{Side, Sides};
use crate::step::{self, LONG_WINDOW, Stage};

/// An event starts with one instance's exit, and includes any other instances that exit within this
/// time.
const EVENT_WINDOW: Duration = Duration::from_secs(30);

/// The alternative hypothesis: canary instances exit this many times as often as the control's.
const ALTERNATIVE_RATIO: f64 = 20.0;

/// Lower bound on the canary's expected share of restart events. The share is estimated from
/// instance counts, which makes it too low when the control is large: many control instances can
/// exit in a single event.
const EVENT_FRACTION_MIN: f64 = 0.25;

/// Minimum number of canary restart events that can make a step wait.
const EVENTS_MIN: i32 = 3;

/// A step only waits if the canary has more than this many times the expected number of events.
const EXCESS_RATIO: f64 = 3.0;

#[derive(Debug)]
pub(super) struct Restarts {
    /// This signal's share of the false rollback budget.
    weight: f64,
    peak_instances: Sides<usize>,
}

impl Restarts {
    pub(super) fn new(weight: f64) -> Self {
        Self {
            weight,
            peak_instances: Sides::new(1, 1),
        }
    }

    fn compare(&mut self, context: &Context<'_>) -> Assessment {
        for side in Side::BOTH {
            let running = context.instances[side]
                .iter()
                .filter(|instance| instance.suspect_since().is_none());
            self.peak_instances[side] = running.count().max(self.peak_instances[side]);
        }

        let restarts = context.canary.restarts.iter();
        let (canary, control): (Vec<_>, Vec<_>) = restarts.partition(|restart| restart.is_canary);
        let counts = Sides::new(canary.len(), control.len()).map(|count| Some(count as f64));
        let metrics = vec![metric("rollout total", MetricUnit::Count, counts, None)];
        let Some(last_restart) = canary.last() else {
            return Assessment {
                metrics,
                ..Assessment::default()
            };
        };

        let instances = self.peak_instances.map(|count| count as f64);
        let canary_fraction =
            (instances.canary / (instances.canary + instances.control)).max(EVENT_FRACTION_MIN);
        let canary_events = count_events(&canary);
        let control_events = count_events(&control);
        let expected_events = f64::from(control_events) * canary_fraction / (1.0 - canary_fraction);

        let window = step::interval(&context.rollout.plan) * LONG_WINDOW;
        let is_excessive = canary_events >= EVENTS_MIN
            && f64::from(canary_events) > EXCESS_RATIO * expected_events
            && context.now.abs_diff(last_restart.exit.at) < window;

        let counted_restarts = if instances.canary > 1.0 {
            without_outlier(&canary)
        } else {
            canary.clone()
        };
        let is_one_instance = counted_restarts.is_empty();

        // Ignore the first event, since a single restart doesn't indicate a bad release.
        let counted_events = (count_events(&counted_restarts) - 1).max(0);
        let likelihood_ratio = ALTERNATIVE_RATIO.powi(counted_events)
            / (ALTERNATIVE_RATIO * canary_fraction + 1.0 - canary_fraction)
                .powi(counted_events + control_events);
        let evidence = likelihood_ratio * self.weight / context.rollout.canaries.len() as f64;

        let classification = if evidence >= EVIDENCE_THRESHOLD {
            Classification::WorseCount
        } else if !is_excessive {
            Classification::Pass
        } else if context.step.stage == Stage::FullTraffic {
            // At 100%, a failed signal causes a step back rather than a rollback, so weaker
            // evidence is enough.
            Classification::WorseCount
        } else if is_one_instance {
            Classification::Suspected
        } else {
            Classification::Inconclusive
        };
        Assessment {
            metrics,
            ..Assessment::new(
                classification,
                build_finding(context, &canary, control.len()),
            )
        }
    }
}

impl Comparison for Restarts {
    fn record(&mut self, context: &Context<'_>, _: &Interval) -> Assessment {
        let assessment = self.compare(context);

        // A sidecar only reveals the restarts that also kill it. Those can fail the canary, but
        // their absence proves nothing.
        let has_sidecars = context
            .instances
            .canary
            .iter()
            .any(|instance| instance.metadata().get(SIDECAR_KEY).is_some());
        if has_sidecars && assessment.classification == Classification::Pass {
            return Assessment::new(Classification::Skipped, NoData::NoRestartReports);
        }
        assessment
    }
}

/// Groups restarts into events, and returns the number of events.
fn count_events(restarts: &[&Restart]) -> i32 {
    let mut events = 0;
    let mut event_start = Timestamp::UNIX_EPOCH;
    let mut exited_instances = BTreeSet::new();
    for Restart { instance, exit, .. } in restarts {
        // A second exit of the same instance always starts a new event.
        if events == 0
            || exit.at.abs_diff(event_start) > EVENT_WINDOW
            || exited_instances.contains(instance)
        {
            events += 1;
            event_start = exit.at;
            exited_instances.clear();
        }
        exited_instances.insert(instance);
    }
    events
}

/// Returns `restarts` with the worst instance limited to as many restarts as the second-worst
/// instance. The extra restarts may come from a faulty machine rather than the release.
fn without_outlier<'a>(restarts: &[&'a Restart]) -> Vec<&'a Restart> {
    let mut counts = count_by_instance(restarts);
    let mut sorted_counts: Vec<usize> = counts.values().copied().collect();
    sorted_counts.sort_unstable();
    let second_highest = sorted_counts.into_iter().nth_back(1).unwrap_or(0);

    // Keep each instance's most recent restarts.
    let mut kept_restarts = restarts.to_vec();
    kept_restarts.retain(|restart| {
        let later_restarts = counts.entry(&restart.instance).or_insert(1);
        *later_restarts -= 1;
        *later_restarts < second_highest
    });
    kept_restarts
}

fn count_by_instance<'a>(restarts: &[&'a Restart]) -> BTreeMap<&'a InstanceId, usize> {
    let mut counts = BTreeMap::new();
    for restart in restarts {
        *counts.entry(&restart.instance).or_default() += 1;
    }
    counts
}

fn build_finding(context: &Context<'_>, canary: &[&Restart], control_restarts: usize) -> Finding {
    let problem = context
        .instances
        .canary
        .iter()
        .find_map(|instance| instance.problem());
    let exit_code = canary.iter().rev().find_map(|restart| restart.exit.code);

    Finding::Restarts {
        instances: count_by_instance(canary).into_keys().cloned().collect(),
        restarts: Sides::new(canary.len(), control_restarts),
        exit_code,
        problem,
    }
}
