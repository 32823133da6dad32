//! The time of a step. It passes only while callers report calls: silence is no evidence.

use prost::Message;
use trimtab_load::summary::{Summary, median};

use crate::step::{LONG_WINDOW, MINUTE};

/// An interval is silent if it has less than this part of the usual calls.
const CALLS_PART_MIN: f64 = 0.25;

/// The clock of one service.
#[derive(Clone, Copy, Message)]
pub(crate) struct Clock {
    /// The intervals of this step that count.
    #[prost(uint32, tag = "1")]
    pub(crate) counted: u32,
    /// The intervals since the last one that counted, and their calls.
    #[prost(uint32, tag = "2")]
    pub(crate) silent: u32,
    #[prost(uint64, tag = "3")]
    pub(crate) silent_calls: u64,
    /// The mean calls of an interval. Silence lowers it slowly, because traffic can fall for good.
    #[prost(double, tag = "4")]
    mean_calls: f64,
    /// The number of intervals in that mean.
    #[prost(uint32, tag = "5")]
    weight: u32,
    /// That mean at the last interval that counted.
    #[prost(double, tag = "6")]
    pub(crate) usual_calls: f64,
}

impl Clock {
    /// Creates the clock of a service that had these minutes before its rollout.
    pub(crate) fn new(before: &[Summary], interval_seconds: u32) -> Self {
        let rates = before
            .iter()
            .map(|minute| minute.failures.calls as f64 / minute.seconds);
        let usual = median(rates);
        let usual_calls = usual.unwrap_or(0.0) * f64::from(interval_seconds);
        Self {
            usual_calls,
            mean_calls: usual_calls,
            weight: usual.map_or(0, |_| LONG_WINDOW),
            ..Self::default()
        }
    }

    /// Adds an interval. Returns the number of intervals that count because of it.
    pub(crate) fn add(&mut self, calls: u64) -> u32 {
        self.weight = (self.weight + 1).min(60 * MINUTE);
        self.mean_calls += (calls as f64 - self.mean_calls) / f64::from(self.weight);
        if calls == 0 || (calls as f64) < CALLS_PART_MIN * self.mean_calls {
            self.silent = self.silent.saturating_add(1);
            self.silent_calls = self.silent_calls.saturating_add(calls);
            return 0;
        }
        // A burst also has the calls of the silent intervals before it.
        let usual = std::mem::replace(&mut self.usual_calls, self.mean_calls);
        let covered = if usual > 0.0 {
            (calls as f64 / usual).round() as u32
        } else {
            1
        };
        let counted = covered.clamp(1, self.silent.min(MINUTE) + 1);
        (self.silent, self.silent_calls) = (0, 0);
        counted
    }
}
