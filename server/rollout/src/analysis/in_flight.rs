//! Measures how the number of in-flight requests changes from one interval to the next.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::interval::Interval;
use crate::sides::{Side, Sides};

/// The in-flight requests in the last interval.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    mean: Option<Sides<f64>>,
    callers: BTreeMap<String, InFlight>,
}

impl InFlight {
    /// Fills in each release's `in_flight_change` for an interval of this `length`.
    pub(super) fn record(&mut self, interval: &mut Interval, length: Duration) {
        let sides = interval.sides.as_ref();
        let mean = sides.map(|traffic| traffic.load.time_in_flight.div_duration_f64(length));
        let before = self.mean.replace(mean).unwrap_or(mean);
        for side in Side::BOTH {
            interval.sides[side].in_flight_change = mean[side] - before[side];
        }

        self.callers
            .retain(|name, _| interval.callers.contains_key(name));
        for (name, own) in &mut interval.callers {
            self.callers
                .entry(name.clone())
                .or_default()
                .record(own, length);
        }
    }
}
