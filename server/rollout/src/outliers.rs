//! Finds a release's faulty instances, with the same detector that alarms use.

use trimtab_load::outliers::{Comparison, Outliers, instance_rate};
use trimtab_load::rate::{Fault, Rate};
use trimtab_registry::name::InstanceId;

use crate::assessment::Context;
use crate::finding::Errors;
use crate::interval::ReleaseTraffic;
use crate::sides::Side;
use crate::statistics::tally::{Breakdown, Tally, instance_segment};

/// An outlier is only excluded if its peers have at least this fraction of its traffic. With less,
/// they don't represent the release.
const PEER_TRAFFIC_RATIO_MIN: f64 = 0.25;

/// The outliers among one release's ready instances.
#[derive(Debug)]
pub(crate) struct ReleaseOutliers {
    side: Side,
    fault: Fault,
    detector: Outliers,
}

impl ReleaseOutliers {
    pub(crate) fn new(side: Side, fault: Fault) -> Self {
        Self {
            side,
            fault,
            detector: Outliers::new(fault),
        }
    }

    /// Records an interval's `faults`, which are those in `traffic` that the plan doesn't ignore.
    pub(crate) fn record(
        &mut self,
        context: &Context<'_>,
        traffic: &ReleaseTraffic,
        faults: &Breakdown,
    ) {
        let fault = self.fault;
        self.record_rates(context, |id| {
            let rate = segment(faults, id).to_rate();
            let load = traffic.instances.get(id);
            let limit = load.map_or(0, |load| instance_rate(fault, &context.policy, load).faults);

            // Callers soon avoid an instance that never succeeds, so the errors that were excused
            // as a cold start may be most of the evidence against it.
            let excused = traffic.still_cold.get(id).copied().unwrap_or(0);
            Rate {
                requests: rate.requests.saturating_add(excused),
                faults: rate.faults.min(limit).saturating_add(excused),
            }
        });
    }

    /// Records the sampled responses in an interval that were `missing` a feature.
    pub(crate) fn record_samples(&mut self, context: &Context<'_>, missing: &Breakdown) {
        self.record_rates(context, |id| segment(missing, id).to_rate());
    }

    fn record_rates(&mut self, context: &Context<'_>, rate_of: impl Fn(&InstanceId) -> Rate) {
        let ready = &context.ready[self.side];
        self.detector.record(&context.policy, ready, rate_of);
        self.detector
            .retain(|id| ready.iter().any(|instance| instance.id() == id));
    }

    /// Returns an outlier, if there are any.
    pub(crate) fn first(&self) -> Option<(&InstanceId, Comparison)> {
        self.detector.confirmed().next()
    }

    /// Describes the [first](Self::first) outlier.
    pub(crate) fn finding(&self, context: &Context<'_>) -> Option<Errors> {
        let (id, counts) = self.first()?;
        let ready = &context.ready[self.side];
        let instance = ready.iter().find(|instance| instance.id() == id)?;
        Some(Errors::InInstance {
            fault: self.fault,
            instance: id.clone(),
            zone: instance.zone().as_str().to_owned(),
            instance_rate: counts.instance.fraction(),
            peer_rate: counts.peers.fraction(),
        })
    }

    /// See [`Outliers::has_candidate`].
    pub(crate) fn has_candidate(&self) -> bool {
        self.detector.has_candidate()
    }

    /// Returns the worst outlier's portion of `faults`.
    ///
    /// Only one instance is excluded, because multiple outliers suggest a bad release.
    pub(crate) fn worst_tally(&self, faults: &Breakdown) -> Tally {
        let excluded = self.detector.confirmed().filter(|(_, counts)| {
            counts.peers.requests as f64 >= PEER_TRAFFIC_RATIO_MIN * counts.instance.requests as f64
        });
        let tallies = excluded.map(|(id, _)| segment(faults, id));
        let worst = tallies.max_by(|a, b| a.total.total_cmp(&b.total));
        worst.unwrap_or_default()
    }
}

fn segment(faults: &Breakdown, id: &InstanceId) -> Tally {
    let tally = faults.segments.get(&instance_segment(id));
    tally.copied().unwrap_or_default()
}
