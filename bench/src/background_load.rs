//! Requests in the background of a workload. Their latency shows whether the workload slows other
//! clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use crate::closed_loop::Latencies;
use crate::error::Result;

/// Background requests. They stop on drop.
#[derive(Debug, Default)]
pub(crate) struct BackgroundLoad {
    latencies: Arc<Mutex<BTreeMap<&'static str, Latencies>>>,
    tasks: JoinSet<()>,
}

impl BackgroundLoad {
    /// Repeats a request at the interval `every`, without concurrent requests. Records the latency
    /// under `name`. Failed requests count, too.
    pub(crate) fn repeat<R>(
        &mut self,
        name: &'static str,
        every: Duration,
        request: impl Fn(usize) -> R + Send + 'static,
    ) -> Result<()>
    where
        R: Future<Output = ()> + Send + 'static,
    {
        let none = Latencies::new()?;
        let latencies = self.latencies.clone();
        self.tasks.spawn(async move {
            let mut ticks = interval(every);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            for number in 0.. {
                ticks.tick().await;
                let sent = Instant::now();
                request(number).await;
                let mut latencies = latencies.lock();
                let own = latencies.entry(name).or_insert_with(|| none.clone());
                own.record(sent.elapsed());
            }
        });
        Ok(())
    }

    /// Returns the p99 latency since the last call of this function, in milliseconds, by the name
    /// of the request.
    pub(crate) fn take_p99(&self) -> BTreeMap<&'static str, f64> {
        let mut latencies = self.latencies.lock();
        let taken = std::mem::take(&mut *latencies).into_iter();
        taken
            .map(|(name, latencies)| (name, latencies.quantile(0.99)))
            .collect()
    }
}
