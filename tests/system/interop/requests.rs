//! Records request results.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;

/// A completed request, in the JSON format that caller subprocesses print.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Call {
    /// Start time in Unix seconds, comparable across processes.
    pub(crate) started_at: f64,
    /// The release that responded, which may be set even if the request failed.
    pub(crate) release: Option<String>,
    pub(crate) instance: Option<String>,
    pub(crate) error: Option<String>,
}

/// One caller's completed requests. Clones share the same list.
#[derive(Debug, Clone, Default)]
pub(crate) struct Requests(Arc<Mutex<Vec<Call>>>);

/// Returns the current time in Unix seconds.
pub(crate) fn now() -> f64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.expect("a clock after 1970").as_secs_f64()
}

impl Requests {
    pub(crate) fn record(&self, call: Call) {
        self.all().push(call);
    }

    /// Returns the requests that started at or after `started_at`.
    pub(crate) fn since(&self, started_at: f64) -> Vec<Call> {
        let all = self.all();
        let requests = all.iter().filter(|call| call.started_at >= started_at);
        requests.cloned().collect()
    }

    /// Returns the failed requests that started at or after `started_at`.
    pub(crate) fn failures_since(&self, started_at: f64) -> Vec<Call> {
        let mut requests = self.since(started_at);
        requests.retain(|call| call.error.is_some());
        requests
    }

    /// Returns the last `count` requests since `started_at`, or `None` if there aren't enough yet.
    pub(crate) fn newest(&self, count: usize, started_at: f64) -> Option<Vec<Call>> {
        let mut requests = self.since(started_at);
        (requests.len() >= count).then(|| requests.split_off(requests.len() - count))
    }

    fn all(&self) -> MutexGuard<'_, Vec<Call>> {
        self.0.lock()
    }
}

impl Call {
    pub(crate) fn is_to(&self, release: &str) -> bool {
        self.release.as_deref() == Some(release)
    }
}
