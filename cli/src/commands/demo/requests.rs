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
pub(super) struct RequestRecord {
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
pub(super) struct ReleaseStats {
    pub(super) requests: u64,
    /// The number of calls that were answered with an error.
    pub(super) errors: u64,
    /// The sum of the durations of the calls.
    pub(super) seconds: f64,
}

/// The counts of the calls that have ended.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Requests {
    pub(super) releases: BTreeMap<String, ReleaseStats>,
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
    fn add(&mut self, record: &RequestRecord) {
        let Some(release) = &record.release else {
            self.lost += 1;
            if self.reasons.len() < REASONS_MAX {
                self.reasons.extend(record.error.clone());
            }
            return;
        };
        let stats = self.releases.entry(release.clone()).or_default();
        stats.requests += 1;
        stats.errors += u64::from(record.error.is_some());
        stats.seconds += record.seconds;
    }

    pub(super) fn total(&self) -> u64 {
        let served = self.releases.values().map(|stats| stats.requests);
        served.sum::<u64>() + self.lost
    }

    pub(super) fn failed(&self) -> u64 {
        self.releases
            .values()
            .map(|stats| stats.errors)
            .sum::<u64>()
            + self.lost
    }

    pub(super) fn served_by(&self, release: &str) -> ReleaseStats {
        self.releases.get(release).copied().unwrap_or_default()
    }
}

impl SharedRequests {
    /// Counts the call in a line that a caller has printed. A line that is not a call is ignored.
    pub(super) fn add(&self, line: &str) {
        if let Ok(record) = serde_json::from_str(line) {
            self.requests.lock().add(&record);
        }
    }

    pub(super) fn snapshot(&self) -> Requests {
        self.requests.lock().clone()
    }
}
