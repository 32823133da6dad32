//! Closed-loop load generation, in which a fixed number of workers each send one request at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::backends::Cluster;
use crate::error::{Error, Result};

/// The result of a closed loop.
#[derive(Debug)]
pub(crate) struct ClosedLoop {
    pub(crate) elapsed: Duration,
    pub(crate) requests: usize,
    pub(crate) server_cpu: Duration,
}

impl ClosedLoop {
    /// Successful requests per second.
    pub(crate) fn rate(&self) -> f64 {
        self.requests as f64 / self.elapsed.as_secs_f64()
    }
}

/// Runs `in_flight` workers for `duration`, stopping at the first error.
///
/// `request` is called with the worker's index and a unique request number.
pub(crate) async fn closed_loop<F, R>(
    cluster: &Cluster<'_>,
    in_flight: usize,
    duration: Duration,
    request: F,
) -> Result<ClosedLoop>
where
    F: Fn(usize, usize) -> R + Clone + Send + 'static,
    R: Future<Output = Result<()>> + Send + 'static,
{
    let cpu_before = cluster.cpu();
    let started_at = Instant::now();

    let next_number = Arc::new(AtomicUsize::new(0));
    let mut workers = JoinSet::new();
    for worker in 0..in_flight {
        let request = request.clone();
        let next_number = next_number.clone();
        workers.spawn(async move {
            while started_at.elapsed() < duration {
                request(worker, next_number.fetch_add(1, Relaxed)).await?;
            }
            Ok::<_, Error>(())
        });
    }

    while let Some(result) = workers.join_next().await {
        result.map_err(Error::other("join a worker task"))??;
    }

    Ok(ClosedLoop {
        elapsed: started_at.elapsed(),
        requests: next_number.load(Relaxed),
        server_cpu: cluster.cpu().saturating_sub(cpu_before),
    })
}
