//! Background traffic for the demo service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tonic::Status;
use trimtab_client::Balancer;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};

use crate::eventually::eventually;

/// A client for the demo service that [`crate::instance::Instance`] implements.
pub type Catalog = CatalogClient<Balancer>;

/// Sends a single request.
///
/// # Errors
///
/// Returns the gRPC status if the request fails.
pub async fn get(catalog: &Catalog, item_id: u64) -> Result<GetItemResponse, Status> {
    let response = catalog.clone().get_item(GetItemRequest { item_id }).await?;
    Ok(response.into_inner())
}

/// A load generator whose tasks each send requests sequentially, 1 ms apart.
#[derive(Debug)]
pub struct Traffic {
    counts: Arc<Counts>,
    callers: Vec<JoinHandle<Vec<String>>>,
}

#[derive(Debug, Default)]
struct Counts {
    stop: AtomicBool,
    ended: AtomicU64,
    failed: AtomicU64,
    slowest_micros: AtomicU64,
    by_group: Mutex<BTreeMap<String, u64>>,
}

impl Traffic {
    /// Starts sending requests from `callers` concurrent tasks.
    pub fn start(catalog: &Catalog, callers: usize) -> Traffic {
        let counts = Arc::new(Counts::default());
        let callers = (0..callers)
            .map(|_| tokio::spawn(call(catalog.clone(), Arc::clone(&counts))))
            .collect();
        Traffic { counts, callers }
    }

    /// Returns the number of completed requests, including failures.
    pub fn ended(&self) -> u64 {
        self.counts.ended.load(Ordering::SeqCst)
    }

    /// Returns the number of failed requests.
    pub fn failed(&self) -> u64 {
        self.counts.failed.load(Ordering::SeqCst)
    }

    /// Returns the number of successful responses from `group`.
    pub fn served_by(&self, group: &str) -> u64 {
        let counts = self.counts.by_group.lock();
        counts.get(group).copied().unwrap_or_default()
    }

    /// Returns and resets the maximum observed latency.
    pub fn slowest(&self) -> Duration {
        Duration::from_micros(self.counts.slowest_micros.swap(0, Ordering::SeqCst))
    }

    /// Waits for the given number of additional requests to complete.
    ///
    /// # Panics
    ///
    /// Panics if they don't complete in time.
    pub async fn wait_for_progress(&self, requests: u64) {
        let enough = self.ended() + requests;
        let ended = async || self.ended();
        eventually("more requests to complete", ended, |ended| *ended >= enough).await;
    }

    /// Waits for the next successful response from `group`.
    ///
    /// # Panics
    ///
    /// Panics if none arrives in time.
    pub async fn wait_for_group(&self, group: &str) {
        let before = self.served_by(group);
        let what = format!("a response from {group}");
        eventually(&what, async || self.served_by(group), |now| *now > before).await;
    }

    /// Stops the traffic and returns the request count and any errors.
    ///
    /// # Panics
    ///
    /// Panics if one of the tasks panicked.
    pub async fn end(self) -> (u64, Vec<String>) {
        self.counts.stop.store(true, Ordering::SeqCst);
        let mut failures = Vec::new();
        for caller in self.callers {
            failures.extend(caller.await.expect("the caller did not panic"));
        }
        (self.counts.ended.load(Ordering::SeqCst), failures)
    }

    /// Stops the traffic.
    ///
    /// # Panics
    ///
    /// Panics if any request failed.
    pub async fn stop_and_assert_no_failures(self) {
        let (requests, failures) = self.end().await;
        assert!(
            failures.is_empty(),
            "some of {requests} requests failed: {failures:#?}"
        );
    }
}

async fn call(catalog: Catalog, counts: Arc<Counts>) -> Vec<String> {
    let mut failures = Vec::new();
    while !counts.stop.load(Ordering::SeqCst) {
        let started = Instant::now();
        match get(&catalog, counts.ended.load(Ordering::SeqCst)).await {
            Ok(response) => {
                let mut by_group = counts.by_group.lock();
                *by_group.entry(response.group).or_default() += 1;
            }
            Err(status) => {
                counts.failed.fetch_add(1, Ordering::SeqCst);
                failures.push(format!("after {:?}: {status}", started.elapsed()));
            }
        }
        let micros = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
        counts.slowest_micros.fetch_max(micros, Ordering::SeqCst);
        counts.ended.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    failures
}
