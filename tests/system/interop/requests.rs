//! The results of the calls of one kind of caller.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;

/// A completed call, in the format that the caller programs print.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Call {
    /// The start of the call, in seconds since 1970. All processes use the same clock.
    pub(crate) started_at: f64,
    /// The release that answered. It can be known for a failed call too.
    pub(crate) release: Option<String>,
    pub(crate) instance: Option<String>,
    pub(crate) error: Option<String>,
}

/// The completed calls of one kind of caller. Clones share the list.
#[derive(Debug, Clone, Default)]
pub(crate) struct Requests(Arc<Mutex<Vec<Call>>>);

/// The current time, in the unit of [`Call::started_at`].
pub(crate) fn now() -> f64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.expect("a clock after 1970").as_secs_f64()
}

impl Requests {
    pub(crate) fn record(&self, call: Call) {
        self.all().push(call);
    }

    /// The calls that started at `started_at` or later.
    pub(crate) fn since(&self, started_at: f64) -> Vec<Call> {
        let all = self.all();
        let requests = all.iter().filter(|call| call.started_at >= started_at);
        requests.cloned().collect()
    }

    /// The failed calls that started at `started_at` or later.
    pub(crate) fn failures_since(&self, started_at: f64) -> Vec<Call> {
        let mut requests = self.since(started_at);
        requests.retain(|call| call.error.is_some());
        requests
    }

    /// The newest `count` calls that started at `started_at` or later. `None` if there are fewer.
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
