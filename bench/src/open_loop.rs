//! An open loop: sends requests at a fixed rate. The latency of a request starts at the time at
//! which it is due.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::Code;

use crate::closed_loop::Latencies;
use crate::error::{Error, Result};

const TICK: Duration = Duration::from_millis(1);
/// Maximum number of requests in flight. At this number, requests that are due are not sent.
const IN_FLIGHT_MAX: usize = 20_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The header with the delay before a retry. An overloaded server sends it when it refuses a
/// request.
const RETRY_AFTER: &str = "grpc-retry-pushback-ms";

/// Sends the request with the given number.
pub(crate) type Request =
    Arc<dyn Fn(usize) -> BoxFuture<'static, Result<()>> + Send + Sync + 'static>;

/// The result of an open loop.
#[derive(Clone, Debug)]
pub(crate) struct OpenLoop {
    pub(crate) sent: u64,
    /// Requests that were due, but not sent, because too many requests were in flight.
    pub(crate) unsent: u64,
    /// Successful responses before the end of the load.
    pub(crate) answered_in_time: u64,
    pub(crate) latencies: Latencies,
    /// Requests that the server refused because of overload.
    pub(crate) rejected: u64,
    /// Refused requests whose response has a delay before a retry.
    pub(crate) rejected_with_delay: u64,
    pub(crate) failed: u64,
    /// Time from the end of the load until the last response.
    pub(crate) drained_after: Duration,
}

impl OpenLoop {
    fn record(&mut self, result: &Result<()>, latency: Duration, is_in_time: bool) {
        match result {
            Ok(()) => {
                self.latencies.record(latency);
                self.answered_in_time += u64::from(is_in_time);
            }
            Err(Error::Call { status, .. }) if status.code() == Code::ResourceExhausted => {
                self.rejected += 1;
                let has_delay = status.metadata().contains_key(RETRY_AFTER);
                self.rejected_with_delay += u64::from(has_delay);
            }
            Err(_) => self.failed += 1,
        }
    }
}

/// Sends `rate` requests per second for `time`. Then waits for all responses.
pub(crate) async fn open_loop(request: &Request, rate: f64, time: Duration) -> Result<OpenLoop> {
    let result = Arc::new(Mutex::new(OpenLoop {
        sent: 0,
        unsent: 0,
        answered_in_time: 0,
        latencies: Latencies::new()?,
        rejected: 0,
        rejected_with_delay: 0,
        failed: 0,
        drained_after: Duration::ZERO,
    }));
    let in_flight = Arc::new(AtomicUsize::new(0));
    let mut requests = JoinSet::new();
    let (mut sent, mut unsent) = (0, 0);
    let begun = Instant::now();
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    while begun.elapsed() < time {
        ticks.tick().await;
        while requests.try_join_next().is_some() {}
        let due_count = (begun.elapsed().min(time).as_secs_f64() * rate) as u64;
        while sent + unsent < due_count {
            let due = begun + Duration::from_secs_f64((sent + unsent) as f64 / rate);
            if in_flight.load(Relaxed) >= IN_FLIGHT_MAX {
                unsent += 1;
                continue;
            }
            in_flight.fetch_add(1, Relaxed);
            let call = request(usize::try_from(sent).unwrap_or(0));
            sent += 1;
            let (result, in_flight) = (result.clone(), in_flight.clone());
            requests.spawn(async move {
                let late = |_| Err(Error::Timeout("a request".to_owned(), REQUEST_TIMEOUT));
                let answer = timeout(REQUEST_TIMEOUT, call).await.unwrap_or_else(late);
                let mut result = result.lock();
                result.record(&answer, due.elapsed(), begun.elapsed() <= time);
                in_flight.fetch_sub(1, Relaxed);
            });
        }
    }
    let load_ended = Instant::now();
    while requests.join_next().await.is_some() {}
    let result = result.lock();
    Ok(OpenLoop {
        sent,
        unsent,
        drained_after: load_ended.elapsed(),
        ..result.clone()
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use tonic::Status;

    use super::*;

    #[tokio::test]
    async fn requests_are_sent_when_due_although_none_is_answered() {
        let is_answering = Arc::new(AtomicBool::new(false));
        let most = Arc::new(AtomicUsize::new(0));
        let (answering, counter) = (is_answering.clone(), most.clone());
        let request: Request = Arc::new(move |number| {
            counter.fetch_max(number + 1, Relaxed);
            let answering = answering.clone();
            Box::pin(async move {
                while !answering.load(Relaxed) {
                    tokio::time::sleep(TICK).await;
                }
                Err(Error::call("registering")(Status::resource_exhausted("")))
            })
        });
        let answer_later = async {
            while most.load(Relaxed) < 100 {
                tokio::time::sleep(TICK).await;
            }
            is_answering.store(true, Relaxed);
        };
        let load = open_loop(&request, 1_000.0, Duration::from_millis(150));
        let (result, ()) = tokio::join!(load, answer_later);
        let result = result.unwrap();
        assert_eq!(result.sent, result.rejected);
        assert_eq!((result.unsent, result.failed), (0, 0));
    }
}
