//! Finds calls that go around the weights, such as those to a Kubernetes Service of both releases.

use trimtab_load::rate::significantly_exceeds;
use trimtab_load::scrape::probes;
use trimtab_registry::rollout::Canary;

use super::Metrics;
use crate::interval::groups;
use crate::sides::{Side, Sides};

/// Callers that use DNS report nothing, and follow the weights only roughly. So the unreported
/// calls of a release may be up to `FACTOR` times its share, plus `MARGIN`.
const FACTOR: f64 = 2.0;
const MARGIN: f64 = 0.05;

/// The calls of an interval can still follow the weights of this many intervals earlier.
const LAG: usize = 3;

/// The times that the scrapes of both releases cover may differ by this factor.
const COVERAGE_FACTOR: f64 = 1.5;

impl Metrics {
    /// The group that had clearly more calls than its share in the last minute, and its numbers.
    pub(crate) fn bypass(&self, canary: &Canary) -> Option<(String, String)> {
        if !self.last_minute.is_full() {
            return None;
        }

        let minute = self.traffic(LAG);
        let served = Sides::from_fn(|side| {
            let traffic = &minute[side];
            probes::unexplained(&traffic.served, traffic.seconds) * self.scale(side)
        });
        let total = served.canary + served.control;

        let seconds = Sides::from_fn(|side| {
            minute[side].seconds * self.scale(side) / self.ready[side] as f64
        });
        // If the scrapes of the releases cover different times, some scrapes are missing, or one
        // release has no series of its calls. The served calls then do not show the shares.
        if !(1.0 / COVERAGE_FACTOR..COVERAGE_FACTOR).contains(&(seconds.canary / seconds.control)) {
            return None;
        }

        let is_bypassed = |side: &Side| {
            significantly_exceeds(
                served[*side] - minute[*side].reported,
                (FACTOR * minute[*side].share + MARGIN) * total,
            )
        };
        let side = Side::BOTH.into_iter().find(is_bypassed)?;

        let names: Vec<_> = groups(canary)[side]
            .iter()
            .map(ToString::to_string)
            .collect();
        let message = format!(
            "{} serves {:.0}% of the calls by its own metrics, and its share was at most {:.0}%: {}",
            names.join(" + "),
            100.0 * served[side] / total,
            100.0 * minute[side].share,
            probes::busiest(&minute[side].served),
        );
        Some((names.into_iter().next()?, message))
    }
}
