//! The calls and faults of both releases in some intervals.

use prost::Message;
use trimtab_load::rate::Rate;

/// Sums over some intervals. Fields without "control" are those of the canary.
#[derive(Clone, Copy, Message)]
pub(super) struct Totals {
    #[prost(uint64, tag = "1")]
    pub(super) calls: u64,
    #[prost(uint64, tag = "2")]
    pub(super) faults: u64,
    /// The faults that are not excused.
    #[prost(double, tag = "3")]
    pub(super) counted: f64,
    #[prost(double, tag = "4")]
    pub(super) tolerated: f64,
    #[prost(uint64, tag = "5")]
    pub(super) unreachable: u64,
    #[prost(uint64, tag = "6")]
    pub(super) control_calls: u64,
    #[prost(uint64, tag = "7")]
    pub(super) control_faults: u64,
    /// The calls with any outcome but a success.
    #[prost(uint64, tag = "8")]
    pub(super) unsuccessful: u64,
    #[prost(uint64, tag = "9")]
    pub(super) control_unsuccessful: u64,
}

impl Totals {
    pub(super) fn canary(&self) -> Rate {
        Rate {
            calls: self.calls,
            faults: self.faults,
        }
    }

    pub(super) fn control(&self) -> Rate {
        Rate {
            calls: self.control_calls,
            faults: self.control_faults,
        }
    }

    pub(super) fn unsuccessful(&self) -> [Rate; 2] {
        [
            (self.calls, self.unsuccessful),
            (self.control_calls, self.control_unsuccessful),
        ]
        .map(|(calls, faults)| Rate { calls, faults })
    }

    pub(super) fn limit(&self) -> Option<f64> {
        (self.calls > 0).then(|| self.tolerated / self.calls as f64)
    }

    pub(super) fn plus(self, other: &Totals) -> Totals {
        Totals {
            calls: self.calls.saturating_add(other.calls),
            faults: self.faults.saturating_add(other.faults),
            counted: self.counted + other.counted,
            tolerated: self.tolerated + other.tolerated,
            unreachable: self.unreachable.saturating_add(other.unreachable),
            control_calls: self.control_calls.saturating_add(other.control_calls),
            control_faults: self.control_faults.saturating_add(other.control_faults),
            unsuccessful: self.unsuccessful.saturating_add(other.unsuccessful),
            control_unsuccessful: self
                .control_unsuccessful
                .saturating_add(other.control_unsuccessful),
        }
    }
}
