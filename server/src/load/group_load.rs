//! The calls to one group in a period, as callers reported them.

use std::time::Duration;

use trimtab_proto::latency::Latencies;
use trimtab_registry::name::GroupName;

/// The time over which shares and error rates are measured.
pub const LOAD_WINDOW: Duration = Duration::from_secs(10);

/// The called group; `None` if the calls found no instance.
pub type Called = Option<GroupName>;

/// Calls to one group, as callers reported them.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Load {
    /// Calls that ended within the period.
    pub calls: u64,
    /// The failed ones of these calls.
    pub errors: u64,
    /// Sum of their durations.
    pub latency_total: Duration,
    /// Histogram of the latencies, if callers report them.
    pub latencies: Latencies,
    /// Time since the last call; `None` without any.
    pub last_call_age: Option<Duration>,
}

impl Load {
    pub fn merge(mut self, other: Load) -> Load {
        self.latencies.add(&other.latencies);
        Load {
            latencies: self.latencies,
            calls: self.calls.saturating_add(other.calls),
            errors: self.errors.saturating_add(other.errors),
            latency_total: self.latency_total.saturating_add(other.latency_total),
            last_call_age: match (self.last_call_age, other.last_call_age) {
                (Some(a), Some(b)) => Some(a.min(b)),
                (a, b) => a.or(b),
            },
        }
    }
}
