//! Keeps a waiting command from reporting an old count as current.

use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::output::Output;
use crate::output::format::format_duration;

/// How long without an update before the registry counts as unavailable. Waits normally get one at
/// least once a second.
///
/// Errors are no substitute: requests are retried until the command times out, and the request in
/// flight at that point fails even if the registry is healthy.
const STALE_AFTER: Duration = Duration::from_secs(2);

/// The latest count that the registry reported during a wait.
#[derive(Debug)]
pub(crate) struct LastKnown {
    output: Output,
    latest: Option<(String, Instant)>,
}

impl LastKnown {
    pub(crate) fn new(output: Output) -> Self {
        Self {
            output,
            latest: None,
        }
    }

    /// Records a count that just arrived, such as "3 of 4 callers".
    pub(crate) fn update(&mut self, count: String) {
        self.latest = Some((count, Instant::now()));
    }

    /// Awaits `request`, and replaces the progress line if the count becomes stale meanwhile.
    pub(crate) async fn during<T>(&self, request: impl Future<Output = T>) -> T {
        let show_outage = async {
            if let Some((count, at)) = &self.latest {
                sleep_until(*at + STALE_AFTER).await;
                self.output.progress(&outage_message(count));
            }
            pending().await
        };
        tokio::select! {
            biased;
            never = show_outage => never,
            response = request => response,
        }
    }

    /// Describes the outage and the last known count, or returns `None` unless the count is stale.
    pub(crate) fn outage(&self) -> Option<String> {
        let (count, at) = self.latest.as_ref()?;
        let age = at.elapsed();
        (age >= STALE_AFTER)
            .then(|| format!("{} ({} ago)", outage_message(count), format_duration(age)))
    }
}

fn outage_message(count: &str) -> String {
    format!("the registry is unavailable; the last known count was {count}")
}
