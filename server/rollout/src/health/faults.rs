//! A release's faults over one or more intervals, allowing for the requests still in flight.

use std::iter::Sum;

use prost::Message;

use crate::statistics::tally::{Breakdown, Tally};

/// The faults among a release's completed requests.
#[derive(Debug, Default)]
pub(super) struct Faults {
    pub(super) failed: Breakdown,
    pub(super) unsuccessful: Breakdown,
    pub(super) in_flight_change: f64,
    /// The part of that change that streams could explain. No interval can have finished more
    /// streams than it had successes, so any further drop is requests timing out.
    pub(super) stream_change: f64,
}

/// Each release's unsuccessful requests when one of them was last found worse.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Evidence {
    #[prost(message, required, tag = "1")]
    pub(super) canary: Tally,
    #[prost(message, required, tag = "2")]
    pub(super) control: Tally,
}

impl Faults {
    /// Returns the unsuccessful requests, out of those that started.
    pub(super) fn started(&self) -> Tally {
        self.unsuccessful.all.started(self.stream_change)
    }

    /// Returns the unsuccessful requests, out of those that started or completed, whichever are
    /// fewer.
    ///
    /// The release then can't look healthy because its requests hang, or because it's finishing
    /// streams from an earlier step.
    pub(super) fn at_worst(&self) -> Tally {
        self.unsuccessful.all.started(self.stream_change.min(0.0))
    }
}

impl<'a> Sum<&'a Faults> for Faults {
    fn sum<I: Iterator<Item = &'a Faults>>(intervals: I) -> Faults {
        let mut sum = Faults::default();
        for faults in intervals {
            sum.failed.merge(&faults.failed, 1.0);
            sum.unsuccessful.merge(&faults.unsuccessful, 1.0);
            sum.in_flight_change += faults.in_flight_change;
            sum.stream_change += faults.stream_change;
        }
        sum
    }
}
