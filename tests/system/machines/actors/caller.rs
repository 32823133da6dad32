//! A caller that sends continuous traffic and records which instance serves each request.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{interval, timeout};
use trimtab_client::{Balancer, Client, PickInfo};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;

use crate::actors::{SERVICE, wait_for_stdin_close};
use crate::clock;
use crate::record::{Call, CallResponse, Event, Recorder};

/// Interval between requests, short enough that each route usually serves several.
const INTERVAL: Duration = Duration::from_millis(20);

/// Requests that take longer than this count as failures.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before hedging a request to another endpoint. After packet loss, TCP's retransmission
/// backoff can stall a connection for longer than [`REQUEST_TIMEOUT`].
const HEDGE_AFTER: Duration = Duration::from_secs(2);

/// Concurrency limit. Never reached, because only 500 requests start within [`REQUEST_TIMEOUT`].
const IN_FLIGHT_MAX: u32 = 1_000;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    pub(crate) name: String,
    pub(crate) endpoints: String,
}

impl Caller {
    pub(super) async fn run(self) {
        let client = Client::builder().name(&self.name).caller_id(&self.name);
        let client = client
            .endpoints(&self.endpoints)
            .build()
            .expect("valid endpoints");
        let balancer = client.service(SERVICE).idempotent(true);
        let balancer = balancer
            .hedge_after(HEDGE_AFTER)
            .connect()
            .await
            .expect("the registry returns the service");
        let slots = Arc::new(Semaphore::new(IN_FLIGHT_MAX as usize));
        tokio::select! {
            () = call_steadily(&balancer, &slots) => {}
            () = wait_for_stdin_close() => {}
        }
        // Wait for in-flight requests by acquiring every permit.
        let _all = slots
            .acquire_many(IN_FLIGHT_MAX)
            .await
            .expect("the semaphore is never closed");
    }
}

async fn call_steadily(balancer: &Balancer, slots: &Arc<Semaphore>) {
    let mut ticks = interval(INTERVAL);
    let mut follows = 0;
    for item_id in 0..u64::MAX {
        ticks.tick().await;
        let followed = balancer.revision();
        if followed != follows {
            follows = followed;
            let at = clock::now();
            Recorder.record(&Event::Follows {
                at,
                revision: followed,
            });
        }
        let slot = Arc::clone(slots).acquire_owned().await;
        let balancer = balancer.clone();
        tokio::spawn(async move {
            Recorder.record(&Event::Call(call(balancer, item_id, followed).await));
            drop(slot);
        });
    }
}

async fn call(balancer: Balancer, item_id: u64, followed: u64) -> Call {
    let started_at = clock::now();
    let mut catalog = CatalogClient::new(balancer);
    let result = timeout(
        REQUEST_TIMEOUT,
        catalog.get_item(GetItemRequest { item_id }),
    )
    .await;
    let response = match result {
        Ok(Ok(response)) => Ok(CallResponse {
            revision: response
                .extensions()
                .get::<PickInfo>()
                .map_or(0, |pick| pick.revision),
            group: response.get_ref().group.clone(),
            instance: response.get_ref().instance_id.clone(),
        }),
        Ok(Err(status)) => Err(format!("{:?}: {}", status.code(), status.message())),
        Err(_) => Err(format!("timed out after {REQUEST_TIMEOUT:?}")),
    };
    Call {
        started_at,
        ended: clock::now(),
        followed,
        response,
    }
}
