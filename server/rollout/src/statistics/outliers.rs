//! Finds the instances of a release that have far more faults than its other instances.
//!
//! For a proof, an instance is compared with the others only in intervals in which both had calls,
//! and each such interval has the same weight for both. So an instance that callers ejected during
//! an outage does not make the remaining ones look faulty.

use std::collections::BTreeMap;

use trimtab_load::rate::FAULT_ALARM_THRESHOLD;
use trimtab_load::window::Window;
use trimtab_registry::instance::Instance;
use trimtab_registry::name::InstanceId;

use crate::statistics::tally::{Breakdown, SEGMENTS_MAX, Tally, instance_segment};
use crate::step::{LONG_WINDOW, MINUTE, SETTLING};

/// An instance needs at least this many faults to stand out. A few more faults can be enough for a
/// rollback.
const FAULTS_MIN: f64 = 4.0;

/// An outlier is only excluded while the other instances serve this fraction of its own traffic.
const OTHERS_TRAFFIC_MIN: f64 = 0.25;

/// The ready instances with recent faults. A window moves only when its instance has calls, because
/// an instance without calls has not shown that it is healthy again.
#[derive(Debug, Default)]
pub(crate) struct Outliers(BTreeMap<InstanceId, Window<PeerComparison>>);

/// The faults of one instance, and those of the others at the same time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerComparison {
    pub(crate) own: Tally,
    pub(crate) others: Tally,
}

impl Outliers {
    /// Adds an interval. Callers may not name the instances of successful calls. `unattributed` is the
    /// number of such calls, which are divided evenly among the `ready` instances.
    pub(crate) fn add(&mut self, faults: &Breakdown, unattributed: f64, ready: &[&Instance]) {
        let mut earlier_windows = std::mem::take(&mut self.0);
        for id in ready.iter().map(|instance| instance.id()) {
            let named = faults.segments.get(&instance_segment(id)).copied();
            let own =
                named.unwrap_or_default() + Tally::new(0.0, unattributed / ready.len() as f64);

            // An instance gets a window with its first fault, if there is room for one.
            let mut window = match earlier_windows.remove(id) {
                Some(window) => window,
                None if own.total > 0.0 && self.0.len() < SEGMENTS_MAX => Window::new(LONG_WINDOW),
                None => continue,
            };

            if own.requests > 0.0 {
                let others = faults.all - own;
                window.push(PeerComparison { own, others });
            }
            // An instance is forgotten when its last fault has left the window.
            if window.iter().any(|interval| interval.own.total > 0.0) {
                self.0.insert(id.clone(), window);
            }
        }
    }

    /// The instances with far more faults than the others in their last minute. That may be chance.
    /// An instance that has had all calls for some minutes is the release, and does not stand out.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = &InstanceId> {
        self.0.iter().filter_map(|(id, window)| {
            let PeerComparison { own, others } = sum(window.last(MINUTE).copied());
            let threshold = FAULT_ALARM_THRESHOLD.above(others.mean().unwrap_or(0.0));
            let solo_intervals = window
                .last(SETTLING)
                .filter(|each| each.others.requests == 0.0);
            let is_solo = solo_intervals.count() == SETTLING as usize;
            (own.total >= FAULTS_MIN && own.mean()? > threshold && !is_solo).then_some(id)
        })
    }

    /// The instances that stand out, and whose faults in the last minutes are too many for chance.
    pub(crate) fn confirmed(&self) -> impl Iterator<Item = (&InstanceId, PeerComparison)> {
        self.candidates().filter_map(|id| {
            // Both tallies of an interval are scaled to the same number of calls, so that the
            // interval has the same weight for the instance and for the others.
            let matched = self
                .0
                .get(id)?
                .iter()
                .map(|PeerComparison { own, others }| {
                    let requests = own.requests.min(others.requests);
                    let own = own.scaled_to(requests);
                    let others = others.scaled_to(requests);
                    PeerComparison { own, others }
                });
            let compared = sum(matched);
            let own = compared.own.to_rate();
            let others = compared.others.to_rate();
            own.is_significantly_above(others).then_some((id, compared))
        })
    }

    /// The calls and faults of the worst proven outlier in one interval. A second outlier is not
    /// left out, because it points to the release.
    pub(crate) fn outlier_tally(&self, faults: &Breakdown) -> Tally {
        let segments = self
            .confirmed()
            .filter(|(id, _)| self.others_have_traffic(id))
            .filter_map(|(id, _)| faults.segments.get(&instance_segment(id)));
        let worst = segments.max_by(|a, b| a.total.total_cmp(&b.total));
        worst.copied().unwrap_or_default()
    }

    /// Whether the other instances carry enough traffic to evaluate. Callers may have ejected them.
    fn others_have_traffic(&self, id: &InstanceId) -> bool {
        self.0.get(id).is_some_and(|window| {
            let PeerComparison { own, others } = sum(window.last(MINUTE / 4).copied());
            others.requests >= OTHERS_TRAFFIC_MIN * own.requests
        })
    }
}

fn sum(intervals: impl Iterator<Item = PeerComparison>) -> PeerComparison {
    intervals.fold(PeerComparison::default(), |sum, interval| PeerComparison {
        own: sum.own + interval.own,
        others: sum.others + interval.others,
    })
}
