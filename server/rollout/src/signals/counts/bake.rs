//! What the bake must prove about failures. In the other steps, a lack of evidence is enough.

use std::collections::BTreeMap;

use prost::Message;
use trimtab_load::threshold::Threshold;
use trimtab_proto::COUNTED_INSTANCES_MAX;
use trimtab_registry::instance::Instance;

use crate::assessment::{Assessment, Classification, Context, percent};
use crate::signals::count::Totals;
use crate::statistics::outliers::Outliers;
use crate::statistics::sequential_test::Tolerance;
use crate::statistics::tally::{Breakdown, PARTS_MAX, Tally, instance_part};
use crate::step::Phase;

/// The proof allows the canary half of the control's rate in addition, within these bounds. A
/// smaller margin would take too many calls to prove.
const MARGIN_MIN: f64 = 0.005;
const MARGIN_MAX: f64 = 0.02;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Bake {
    /// The canary's failures in this step. Intervals of an outage weigh less.
    #[prost(message, required, tag = "1")]
    pub(super) failures: Breakdown,
    /// The failures that the proof allows in the same calls.
    #[prost(double, tag = "2")]
    allowed: f64,
    /// The zones in which an instance was an outlier, each with that instance.
    #[prost(btree_map = "string, string", tag = "3")]
    zones: BTreeMap<String, String>,
}

impl Bake {
    pub(super) fn begin_step(&mut self) {
        (self.failures, self.allowed) = Default::default();
    }

    pub(super) fn add(
        &mut self,
        canary: &Breakdown,
        tolerance: Option<Tolerance>,
        threshold: Threshold,
    ) {
        let Some(Tolerance {
            baseline, weight, ..
        }) = tolerance
        else {
            return;
        };
        // A plan may tolerate more than the default. The proof then allows as much more.
        let beyond_default =
            threshold.above(baseline) - (1.5 * baseline).max(baseline + MARGIN_MIN);
        let margin = (baseline / 2.0).clamp(MARGIN_MIN, MARGIN_MAX) + beyond_default.max(0.0);
        self.failures.merge(canary, weight);
        self.allowed += (baseline + margin) * canary.all.calls * weight;
    }

    pub(super) fn note_outliers(&mut self, context: &Context<'_>, outliers: &Outliers) {
        for (id, _) in outliers.proven() {
            let instance = context
                .ready
                .canary
                .iter()
                .find(|instance| instance.id() == id);
            let zone = instance.map(|instance| instance.zone().to_string());
            if let Some(zone) = zone.filter(|zone| !zone.is_empty() && self.zones.len() < PARTS_MAX)
            {
                self.zones.insert(zone, id.to_string());
            }
        }
    }

    /// An outlier may have failed because the release does not work in its zone. So its drain is
    /// not enough: another instance must have answered calls there.
    pub(super) fn untested_zone(
        &self,
        context: &Context<'_>,
        step: &Breakdown,
        outliers: &Outliers,
    ) -> Option<Assessment> {
        let ready = &context.ready.canary;
        let instances = context.instances.canary.len() + context.instances.control.len();
        let are_calls_named = ready.len() > 1 && instances <= COUNTED_INSTANCES_MAX;
        let is_healthy = |instance: &Instance| {
            let calls = step.parts.get(&instance_part(instance.id()));
            (!are_calls_named || calls.is_some_and(|own| own.calls >= 20.0))
                && outliers.standing_out().all(|id| id != instance.id())
        };
        let mut zones = self
            .zones
            .iter()
            .filter(|_| context.step.phase >= Phase::Bake);
        let (zone, outlier) = zones.find(|(zone, _)| {
            let mut there = ready
                .iter()
                .filter(|instance| instance.zone().as_str() == *zone);
            !there.any(|instance| is_healthy(instance))
        })?;
        let message = format!(
            "{} may fail in all of zone {zone}. Its instance {outlier} there was faulty, and no \
             other one has answered calls there. Start one in that zone",
            context.name()
        );
        Some(Assessment::new(Classification::Inconclusive, message))
    }

    /// The proof is complete when an upper confidence bound of the failures is allowed. The worst
    /// part is left out only if it clearly fails more, because some part is always the worst.
    pub(super) fn missing_proof(&self, context: &Context<'_>, step: &Totals) -> Option<Assessment> {
        let (all, rest) = (self.failures.all, self.failures.without_worst());
        let is_outlier = (all - rest).to_rate().is_clearly_above(rest.to_rate());
        let rest = if is_outlier { rest } else { all };
        // Most calls must succeed, however many the control fails.
        let allowed = (self.allowed / all.calls).min(0.5);
        let bound =
            |failures: Tally| (failures.total + 3.0 + 2.0 * failures.total.sqrt()) / failures.calls;
        if context.step.phase != Phase::Bake || bound(rest) <= allowed {
            return None;
        }
        let (name, control) = (context.name(), context.canary.control_names());
        // Without any call, `allowed` is only its upper bound.
        let margin = if all.calls > 0.0 { allowed } else { MARGIN_MIN };
        let (calls, needed) = (step.canary.all.calls, 3.0 / margin.max(MARGIN_MIN));
        let [own, other] =
            [step.canary.all, step.control].map(|side| percent(side.mean().unwrap_or(0.0)));
        let failed = format!("{name} failed {own} of its calls, and {control} {other}");
        let (classification, message) = if rest.mean() > Some(allowed) {
            let message = format!("{failed}. The bake allows {}", percent(allowed));
            (Classification::Inconclusive, message)
        } else if calls < needed {
            let message =
                format!("{name} had {calls:.0} calls, and the bake needs at least {needed:.0}");
            (Classification::TooFewCalls, message)
        } else if all.calls == 0.0 {
            let message = format!("{control} had no call to compare {name} with");
            (Classification::TooFewCalls, message)
        } else {
            let message = format!(
                "{failed}. Its true rate may be {}, and the bake waits until that is below {}",
                percent(bound(rest)),
                percent(allowed)
            );
            (Classification::TooFewCalls, message)
        };
        Some(Assessment::new(classification, message))
    }
}
