//! Counts calls by the release that answered them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

/// The maximum number of lost calls whose reason is kept.
const REASONS_MAX: usize = 5;

/// One call, as callers print it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EndedCall {
    /// The number of calls that its caller began before it.
    pub(super) number: u64,
    /// The start of the call, in seconds since 1970.
    pub(super) began: f64,
    pub(super) seconds: f64,
    /// The release that answered, even with an error.
    pub(super) release: Option<String>,
    pub(super) error: Option<String>,
}

/// The calls that one release answered.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Tally {
    pub(super) calls: u64,
    /// The number of these calls that were answered with an error.
    pub(super) errors: u64,
    /// The sum of their durations.
    pub(super) seconds: f64,
}

#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Calls {
    pub(super) releases: BTreeMap<String, Tally>,
    /// Calls that no release answered.
    pub(super) lost: u64,
    /// The reasons of the first lost calls.
    pub(super) reasons: Vec<String>,
}

/// The calls of all callers.
#[derive(Debug, Clone, Default)]
pub(super) struct ClientCalls {
    counted: Arc<Mutex<Counted>>,
}

#[derive(Debug, Default)]
struct Counted {
    all: Calls,
    /// The calls that began in the current phase.
    phase: Calls,
    phase_began: f64,
}

/// Counts the calls of one caller in the order in which they began. In the order in which they end,
/// a release with a queue would seem to get less than its share.
#[derive(Debug)]
pub(super) struct InOrder {
    calls: ClientCalls,
    next: u64,
    /// Calls that ended before an earlier one, by number.
    early: BTreeMap<u64, EndedCall>,
}

/// The current time in seconds since 1970.
pub(super) fn wall_clock() -> f64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.map_or(0.0, |elapsed| elapsed.as_secs_f64())
}

impl Calls {
    fn add(&mut self, call: &EndedCall) {
        let Some(release) = &call.release else {
            self.lost += 1;
            if self.reasons.len() < REASONS_MAX {
                self.reasons.extend(call.error.clone());
            }
            return;
        };
        let tally = self.releases.entry(release.clone()).or_default();
        tally.calls += 1;
        tally.errors += u64::from(call.error.is_some());
        tally.seconds += call.seconds;
    }

    pub(super) fn total(&self) -> u64 {
        let answered = self.releases.values().map(|tally| tally.calls);
        answered.sum::<u64>() + self.lost
    }

    pub(super) fn to(&self, release: &str) -> Tally {
        self.releases.get(release).copied().unwrap_or_default()
    }
}

impl ClientCalls {
    fn counted(&self) -> MutexGuard<'_, Counted> {
        self.counted.lock()
    }

    pub(super) fn add(&self, call: &EndedCall) {
        let mut counted = self.counted();
        counted.all.add(call);
        if call.began >= counted.phase_began {
            counted.phase.add(call);
        }
    }

    pub(super) fn all(&self) -> Calls {
        self.counted().all.clone()
    }

    /// Starts a new phase. Calls that begin after this count for it.
    pub(super) fn begin_phase(&self) {
        let mut counted = self.counted();
        counted.phase = Calls::default();
        counted.phase_began = wall_clock();
    }

    pub(super) fn phase(&self) -> Calls {
        self.counted().phase.clone()
    }
}

impl InOrder {
    pub(super) fn new(calls: ClientCalls) -> Self {
        Self {
            calls,
            next: 0,
            early: BTreeMap::new(),
        }
    }

    /// Adds a line that the caller printed.
    pub(super) fn add(&mut self, line: &str) {
        if let Ok(call) = serde_json::from_str::<EndedCall>(line) {
            self.early.insert(call.number, call);
        }
        while let Some(call) = self.early.remove(&self.next) {
            self.calls.add(&call);
            self.next += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_counts_only_after_all_earlier_calls() {
        let calls = ClientCalls::default();
        let mut in_order = InOrder::new(calls.clone());
        let mut end = |number: u64| {
            let call = serde_json::json!({ "number": number, "began": 1.0, "seconds": 0.1 });
            in_order.add(&call.to_string());
            calls.phase().total()
        };
        assert_eq!([1, 2, 0, 4, 3].map(&mut end), [0, 0, 3, 3, 5]);
    }
}
