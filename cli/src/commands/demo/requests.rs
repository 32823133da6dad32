//! Counts requests by the release that served them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Maximum number of error messages to keep for requests that got no response.
const REASONS_MAX: usize = 5;

/// The JSON line that a caller prints for each request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RequestRecord {
    /// Per-caller sequence number, starting at 0.
    pub(super) number: u64,
    /// Start time, in seconds since the Unix epoch.
    pub(super) started_at: f64,
    /// The request's latency.
    pub(super) seconds: f64,
    /// The release that responded, whether successfully or with an error.
    pub(super) release: Option<String>,
    pub(super) error: Option<String>,
}

/// Totals for the requests served by one release.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct ReleaseStats {
    pub(super) requests: u64,
    /// Number of error responses.
    pub(super) errors: u64,
    /// Sum of request latencies.
    pub(super) seconds: f64,
}

/// Totals for all completed requests.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Requests {
    pub(super) releases: BTreeMap<String, ReleaseStats>,
    /// Number of requests that got no response from any release.
    pub(super) lost: u64,
    /// Error messages from the first few lost requests.
    pub(super) reasons: Vec<String>,
}

/// Shared [`Requests`] counters, updated from the callers' output and read by the screen and the
/// scenario.
#[derive(Debug, Clone, Default)]
pub(super) struct SharedRequests {
    requests: Arc<Mutex<Requests>>,
}

/// Returns the current time in seconds since the Unix epoch.
pub(super) fn wall_clock() -> f64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.map_or(0.0, |elapsed| elapsed.as_secs_f64())
}

impl Requests {
    fn record(&mut self, record: &RequestRecord) {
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
    /// Records one line of caller output, ignoring anything that isn't a [`RequestRecord`].
    pub(super) fn record_line(&self, line: &str) {
        if let Ok(record) = serde_json::from_str(line) {
            self.requests.lock().record(&record);
        }
    }

    pub(super) fn snapshot(&self) -> Requests {
        self.requests.lock().clone()
    }
}
