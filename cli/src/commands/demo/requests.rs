//! Counts calls by the release that answered them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The maximum number of lost calls whose reason is kept.
const REASONS_MAX: usize = 5;

/// One call, as callers print it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EndedRequest {
    /// The number of calls that the same caller began before this call.
    pub(super) number: u64,
    /// The start of the call, in seconds since 1970.
    pub(super) started_at: f64,
    pub(super) seconds: f64,
    /// The release that answered, even with an error.
    pub(super) release: Option<String>,
    pub(super) error: Option<String>,
}

/// The calls that one release answered.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Tally {
    pub(super) requests: u64,
    /// The number of calls that were answered with an error.
    pub(super) errors: u64,
    /// The sum of the durations of the calls.
    pub(super) seconds: f64,
}

/// The counts of the calls that have ended.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Requests {
    pub(super) releases: BTreeMap<String, Tally>,
    /// Calls that no release answered.
    pub(super) lost: u64,
    /// The reasons of the first lost calls.
    pub(super) reasons: Vec<String>,
}

/// A shared handle to one [`Requests`]. The tasks that read the output of the callers add to the
/// counts, and the screen and the story take snapshots of them.
#[derive(Debug, Clone, Default)]
pub(super) struct SharedRequests {
    requests: Arc<Mutex<Requests>>,
}

/// The current time in seconds since 1970.
pub(super) fn wall_clock() -> f64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.map_or(0.0, |elapsed| elapsed.as_secs_f64())
}

impl Requests {
    fn add(&mut self, call: &EndedRequest) {
        let Some(release) = &call.release else {
            self.lost += 1;
            if self.reasons.len() < REASONS_MAX {
                self.reasons.extend(call.error.clone());
            }
            return;
        };
        let tally = self.releases.entry(release.clone()).or_default();
        tally.requests += 1;
        tally.errors += u64::from(call.error.is_some());
        tally.seconds += call.seconds;
    }

    pub(super) fn total(&self) -> u64 {
        let answered = self.releases.values().map(|tally| tally.requests);
        answered.sum::<u64>() + self.lost
    }

    pub(super) fn failed(&self) -> u64 {
        self.releases
            .values()
            .map(|tally| tally.errors)
            .sum::<u64>()
            + self.lost
    }

    pub(super) fn answered_by(&self, release: &str) -> Tally {
        self.releases.get(release).copied().unwrap_or_default()
    }
}

impl SharedRequests {
    /// Counts the call in a line that a caller has printed. A line that is not a call is ignored.
    pub(super) fn add(&self, line: &str) {
        if let Ok(call) = serde_json::from_str(line) {
            self.requests.lock().add(&call);
        }
    }

    pub(super) fn snapshot(&self) -> Requests {
        self.requests.lock().clone()
    }
}
