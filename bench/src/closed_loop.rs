//! A closed loop: a fixed number of workers. Each worker sends its next request after the response
//! to the last request.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tokio::task::JoinSet;

use crate::backends::Cluster;
use crate::error::{Error, Result};

const SIGNIFICANT_DIGITS: u8 = 3;
const LATENCY_MAX: Duration = Duration::from_secs(120);

/// A histogram of latencies in nanoseconds.
#[derive(Clone, Debug)]
pub(crate) struct Latencies(Histogram<u64>);

impl Latencies {
    pub(crate) fn new() -> Result<Self> {
        let max = u64::try_from(LATENCY_MAX.as_nanos()).unwrap_or(u64::MAX);
        let histogram = Histogram::new_with_max(max, SIGNIFICANT_DIGITS);
        histogram.map(Self).map_err(Error::other("a histogram"))
    }

    pub(crate) fn record(&mut self, latency: Duration) {
        let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.0.saturating_record(nanos);
    }

    /// The latency at a quantile from 0 to 1, in milliseconds.
    pub(crate) fn quantile(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1e6
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }
}

/// The result of a closed loop.
#[derive(Debug)]
pub(crate) struct ClosedLoop {
    pub(crate) elapsed: Duration,
    pub(crate) latencies: Latencies,
    pub(crate) server_cpu: Duration,
}

impl ClosedLoop {
    /// Successful requests per second.
    pub(crate) fn rate(&self) -> f64 {
        self.latencies.count() as f64 / self.elapsed.as_secs_f64()
    }
}

/// Runs `in_flight` workers for `time`. `request` gets the number of the worker and the number of
/// the request. Stops at the first error.
pub(crate) async fn closed_loop<F, R>(
    cluster: &Cluster<'_>,
    in_flight: usize,
    time: Duration,
    request: F,
) -> Result<ClosedLoop>
where
    F: Fn(usize, usize) -> R + Clone + Send + 'static,
    R: Future<Output = Result<()>> + Send + 'static,
{
    let cpu_before = cluster.cpu();
    let begun = Instant::now();
    let next = Arc::new(AtomicUsize::new(0));
    let mut workers = JoinSet::new();
    for worker in 0..in_flight {
        let (request, next) = (request.clone(), next.clone());
        let mut latencies = Latencies::new()?;
        workers.spawn(async move {
            while begun.elapsed() < time {
                let sent = Instant::now();
                request(worker, next.fetch_add(1, Relaxed)).await?;
                latencies.record(sent.elapsed());
            }
            Ok::<_, Error>(latencies)
        });
    }
    let mut latencies = Latencies::new()?;
    while let Some(ended) = workers.join_next().await {
        latencies.0 += ended.map_err(Error::other("a worker"))??.0;
    }
    Ok(ClosedLoop {
        elapsed: begun.elapsed(),
        latencies,
        server_cpu: cluster.cpu().saturating_sub(cpu_before),
    })
}
