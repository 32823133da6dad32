//! Demo service instances with configurable behavior.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status, transport};
use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};

use crate::address::unused_address;
use crate::server::Server;

/// An in-process instance. Killing it drops its connections and in-flight requests, like a crash.
#[derive(Debug)]
pub struct Instance {
    /// The instance ID, unique within the service.
    pub id: String,
    /// The release that the instance runs.
    pub group: String,
    server: Server,
    state: Arc<State>,
}

/// How an instance handles requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Behavior {
    /// Responds immediately.
    #[default]
    Responds,
    /// Responds after a delay.
    RespondsAfter(Duration),
    /// Fails with the given status code.
    Fails(Code),
    /// Holds requests until the behavior changes.
    Hangs,
}

#[derive(Debug, Default)]
struct State {
    behavior: watch::Sender<Behavior>,
    requests: AtomicU64,
    in_flight: AtomicU64,
    metadata: Mutex<MetadataMap>,
    shutdown: Notify,
    ended: Notify,
}

#[derive(Debug)]
struct Service {
    group: String,
    id: String,
    state: Arc<State>,
}

impl Instance {
    /// Starts an instance on an unused loopback address.
    ///
    /// # Panics
    ///
    /// Panics if no address is available.
    pub fn start(group: &str, id: &str) -> Instance {
        Instance::start_at(&unused_address().to_string(), group, id)
    }

    /// Starts an instance at `address`, waiting for any previous server to release it.
    ///
    /// # Panics
    ///
    /// Panics if the address can't be bound in time.
    pub fn start_at(address: &str, group: &str, id: &str) -> Instance {
        let state = Arc::new(State::default());
        let service = CatalogServer::new(Service {
            group: group.to_owned(),
            id: id.to_owned(),
            state: Arc::clone(&state),
        });
        let orders = Arc::clone(&state);
        let server = Server::start(address, |incoming| async move {
            let server = transport::Server::builder().add_service(service);
            let served = server.serve_with_incoming_shutdown(incoming, orders.shutdown.notified());
            let served = served.await;
            orders.ended.notify_one();
            served
        });
        Instance {
            id: id.to_owned(),
            group: group.to_owned(),
            server,
            state,
        }
    }

    /// Starts `count` instances named `GROUP-0`, `GROUP-1` and so on.
    ///
    /// # Panics
    ///
    /// Panics if there aren't enough addresses available.
    pub fn start_group(group: &str, count: usize) -> Vec<Instance> {
        let ids = (0..count).map(|number| format!("{group}-{number}"));
        ids.map(|id| Instance::start(group, &id)).collect()
    }

    /// Returns the listen address.
    pub fn address(&self) -> String {
        self.server.address()
    }

    /// Returns the number of requests received.
    pub fn requests(&self) -> u64 {
        self.state.requests.load(Ordering::SeqCst)
    }

    /// Returns the number of in-flight requests.
    pub fn in_flight(&self) -> u64 {
        self.state.in_flight.load(Ordering::SeqCst)
    }

    /// Returns the most recent request's metadata.
    pub fn metadata(&self) -> MetadataMap {
        let metadata = self.state.metadata.lock();
        metadata.clone()
    }

    /// Changes the behavior for both new and currently hanging requests.
    pub fn set_behavior(&self, behavior: Behavior) {
        self.state.behavior.send_replace(behavior);
    }

    /// Stops accepting connections and waits for in-flight requests to complete.
    pub async fn shut_down(&self) {
        self.state.shutdown.notify_one();
        self.state.ended.notified().await;
    }

    /// Kills the instance without waiting for in-flight requests.
    pub fn kill(&mut self) {
        self.server.kill();
    }
}

/// Returns the total number of requests that `instances` have received.
pub fn requests(instances: &[Instance]) -> u64 {
    instances.iter().map(Instance::requests).sum()
}

#[tonic::async_trait]
impl Catalog for Service {
    async fn get_item(
        &self,
        request: Request<GetItemRequest>,
    ) -> Result<Response<GetItemResponse>, Status> {
        let state = &self.state;
        *state.metadata.lock() = request.metadata().clone();
        state.in_flight.fetch_add(1, Ordering::SeqCst);
        state.requests.fetch_add(1, Ordering::SeqCst);
        let mut behavior = state.behavior.subscribe();
        let now = behavior.wait_for(|now| *now != Behavior::Hangs).await;
        let now = now.map(|now| *now).unwrap_or_default();
        if let Behavior::RespondsAfter(time) = now {
            tokio::time::sleep(time).await;
        }
        state.in_flight.fetch_sub(1, Ordering::SeqCst);
        if let Behavior::Fails(code) = now {
            return Err(Status::new(code, "the test wants this error"));
        }
        Ok(Response::new(GetItemResponse {
            title: format!("item {}", request.get_ref().item_id),
            group: self.group.clone(),
            instance_id: self.id.clone(),
        }))
    }
}
