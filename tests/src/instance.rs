//! Instances of the demo service. A test chooses how they respond.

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

/// A running instance. A test can kill it like a process: its connections and their calls break.
#[derive(Debug)]
pub struct Instance {
    /// The instance id, unique within the service.
    pub id: String,
    /// The release that the instance runs.
    pub group: String,
    server: Server,
    state: Arc<State>,
}

/// How an instance responds to calls.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Behavior {
    /// It responds immediately.
    #[default]
    Responds,
    /// It responds after this time.
    RespondsAfter(Duration),
    /// It responds with this error.
    Fails(Code),
    /// It does not respond until its behaviour changes.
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
    /// Starts an instance on a free port of 127.0.0.1.
    ///
    /// # Panics
    /// When no port is free.
    pub fn start(group: &str, id: &str) -> Instance {
        Instance::start_at(&unused_address().to_string(), group, id)
    }

    /// Starts an instance at an address. The address may belong to an instance that was just
    /// killed.
    ///
    /// # Panics
    /// When the address does not become free.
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

    /// Starts the instances `GROUP-0`, `GROUP-1` and so on.
    ///
    /// # Panics
    /// As [`Instance::start`].
    pub fn start_group(group: &str, count: usize) -> Vec<Instance> {
        let ids = (0..count).map(|number| format!("{group}-{number}"));
        ids.map(|id| Instance::start(group, &id)).collect()
    }

    /// The address that the instance listens on.
    pub fn address(&self) -> String {
        self.server.address()
    }

    /// The number of calls that the instance has received.
    pub fn requests(&self) -> u64 {
        self.state.requests.load(Ordering::SeqCst)
    }

    /// The number of calls to which the instance has not responded yet.
    pub fn in_flight(&self) -> u64 {
        self.state.in_flight.load(Ordering::SeqCst)
    }

    /// The metadata of the newest call.
    pub fn metadata(&self) -> MetadataMap {
        let metadata = self.state.metadata.lock();
        metadata.clone()
    }

    /// Changes how the instance responds to calls, including calls that hang.
    pub fn set_behavior(&self, behavior: Behavior) {
        self.state.behavior.send_replace(behavior);
    }

    /// Stops the instance gracefully: it accepts no more connections, and ends after its last call.
    pub async fn shut_down(&self) {
        self.state.shutdown.notify_one();
        self.state.ended.notified().await;
    }

    /// Kills the instance without waiting for its calls.
    pub fn kill(&mut self) {
        self.server.kill();
    }
}

/// The number of calls that these instances have received together.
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
