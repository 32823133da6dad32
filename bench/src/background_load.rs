//! Background requests, whose latency shows whether a workload slows down other clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

/// A set of background request loops, stopped on drop.
#[derive(Debug, Default)]
pub(crate) struct BackgroundLoad {
    latencies: Arc<Mutex<BTreeMap<&'static str, Vec<Duration>>>>,
    tasks: JoinSet<()>,
}

impl BackgroundLoad {
    /// Sends `request` periodically, one at a time, and records its latency under `name` even if it
    /// fails.
    pub(crate) fn repeat<R>(
        &mut self,
        name: &'static str,
        period: Duration,
        request: impl Fn(usize) -> R + Send + 'static,
    ) where
        R: Future<Output = ()> + Send + 'static,
    {
        let latencies = self.latencies.clone();
        self.tasks.spawn(async move {
            let mut ticks = interval(period);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            for number in 0..usize::MAX {
                ticks.tick().await;
                let sent_at = Instant::now();
                request(number).await;
                let latency = sent_at.elapsed();
                latencies.lock().entry(name).or_default().push(latency);
            }
        });
    }

    /// Returns each request type's p99 latency in milliseconds, and clears the samples.
    pub(crate) fn take_p99(&self) -> BTreeMap<&'static str, f64> {
        let mut latencies = self.latencies.lock();
        std::mem::take(&mut *latencies)
            .into_iter()
            .map(|(name, latencies)| (name, p99(latencies).as_secs_f64() * 1e3))
            .collect()
    }
}

fn p99(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort_unstable();
    let rank = (latencies.len() * 99).div_ceil(100);
    latencies
        .get(rank.saturating_sub(1))
        .copied()
        .unwrap_or_default()
}
