//! Detects instances with far higher fault rates than their peers in the same release.
//!
//! During an outage, ejected instances stop accumulating faults, which could make the remaining
//! instances look like outliers. An outlier is therefore confirmed using only intervals in which
//! both the instance and its peers had traffic. Each interval has the same weight on both sides.

use std::collections::BTreeMap;

use trimtab_load::rate::FAULT_ALARM_THRESHOLD;
use trimtab_load::window::Window;
use trimtab_registry::instance::Instance;
use trimtab_registry::name::InstanceId;

use crate::statistics::tally::{Breakdown, SEGMENTS_MAX, Tally, instance_segment};
use crate::step::{INTERVALS_PER_MINUTE, LONG_WINDOW, SETTLING};

/// Minimum fault count for a candidate outlier. Only a few more faults could trigger a rollback, so
/// a faulty instance must be noticed early.
const FAULTS_MIN: f64 = 4.0;

/// An outlier is only excluded if its peers' combined traffic is at least this fraction of the
/// outlier's traffic.
const PEER_TRAFFIC_RATIO_MIN: f64 = 0.25;

/// Number of recent intervals over which the peers' traffic is measured.
const PEER_TRAFFIC_INTERVALS: u32 = INTERVALS_PER_MINUTE / 4;

/// A sliding window for each ready instance with recent faults.
///
/// Windows only advance while their instance has traffic, since being idle doesn't show recovery.
#[derive(Debug, Default)]
pub(crate) struct Outliers {
    windows: BTreeMap<InstanceId, Window<PeerComparison>>,
}

/// Fault tallies for an instance and its peers over the same period.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerComparison {
    pub(crate) instance: Tally,
    pub(crate) peers: Tally,
}

impl Outliers {
    /// Records an interval.
    ///
    /// `unattributed` counts successful requests reported without an instance, which are spread
    /// evenly across the `ready` instances.
    pub(crate) fn record(&mut self, faults: &Breakdown, unattributed: f64, ready: &[&Instance]) {
        let mut earlier_windows = std::mem::take(&mut self.windows);
        for id in ready.iter().map(|instance| instance.id()) {
            let attributed = faults.segments.get(&instance_segment(id)).copied();
            let instance =
                attributed.unwrap_or_default() + Tally::new(0.0, unattributed / ready.len() as f64);

            // Start tracking an instance on its first fault, if there is room.
            let mut window = match earlier_windows.remove(id) {
                Some(window) => window,
                None if instance.total > 0.0 && self.windows.len() < SEGMENTS_MAX => {
                    Window::new(LONG_WINDOW)
                }
                None => continue,
            };

            if instance.requests > 0.0 {
                let peers = faults.all - instance;
                window.push(PeerComparison { instance, peers });
            }
            // Stop tracking an instance once its last fault leaves the window.
            if window.iter().any(|interval| interval.instance.total > 0.0) {
                self.windows.insert(id.clone(), window);
            }
        }
    }

    /// Returns instances with far more faults than their peers in the last minute, significant or
    /// not.
    ///
    /// An instance that has served all traffic for several minutes represents the whole release, so
    /// it's never a candidate.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = &InstanceId> {
        self.windows.iter().filter_map(|(id, window)| {
            let PeerComparison { instance, peers } =
                sum(window.last(INTERVALS_PER_MINUTE).copied());
            let threshold = FAULT_ALARM_THRESHOLD.above(peers.mean().unwrap_or(0.0));
            let solo_intervals = window
                .last(SETTLING)
                .filter(|interval| interval.peers.requests == 0.0);
            let is_solo = solo_intervals.count() == SETTLING as usize;
            let is_faulty = instance.total >= FAULTS_MIN && instance.mean()? > threshold;
            (is_faulty && !is_solo).then_some(id)
        })
    }

    /// Returns the candidates whose difference from their peers is statistically significant.
    pub(crate) fn confirmed(&self) -> impl Iterator<Item = (&InstanceId, PeerComparison)> {
        self.candidates().filter_map(|id| {
            // Scale both tallies to the same request count, so that each interval weighs the same
            // for the instance and its peers.
            let scaled_intervals =
                self.windows
                    .get(id)?
                    .iter()
                    .map(|PeerComparison { instance, peers }| {
                        let requests = instance.requests.min(peers.requests);
                        let instance = instance.scaled_to(requests);
                        let peers = peers.scaled_to(requests);
                        PeerComparison { instance, peers }
                    });
            let totals = sum(scaled_intervals);
            let instance = totals.instance.to_rate();
            let peers = totals.peers.to_rate();
            instance
                .is_significantly_above(peers)
                .then_some((id, totals))
        })
    }

    /// Returns the worst confirmed outlier's portion of `faults`.
    ///
    /// Only one instance is excluded, because multiple outliers suggest a bad release.
    pub(crate) fn outlier_tally(&self, faults: &Breakdown) -> Tally {
        let segments = self
            .confirmed()
            .filter(|(id, _)| self.peers_have_traffic(id))
            .filter_map(|(id, _)| faults.segments.get(&instance_segment(id)));
        let worst = segments.max_by(|a, b| a.total.total_cmp(&b.total));
        worst.copied().unwrap_or_default()
    }

    /// Returns whether an instance's peers have enough traffic to evaluate the release without that
    /// instance. Ejected peers may have almost none.
    fn peers_have_traffic(&self, id: &InstanceId) -> bool {
        self.windows.get(id).is_some_and(|window| {
            let PeerComparison { instance, peers } =
                sum(window.last(PEER_TRAFFIC_INTERVALS).copied());
            peers.requests >= PEER_TRAFFIC_RATIO_MIN * instance.requests
        })
    }
}

fn sum(intervals: impl Iterator<Item = PeerComparison>) -> PeerComparison {
    intervals.fold(PeerComparison::default(), |sum, interval| PeerComparison {
        instance: sum.instance + interval.instance,
        peers: sum.peers + interval.peers,
    })
}
