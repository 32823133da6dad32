//! Callers built on the Trimtab client crate.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use http::{HeaderName, Uri};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::time::{MissedTickBehavior, interval};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};
use tower::ServiceExt;
use trimtab_client::sticky::StickyKey;
use trimtab_client::{Balancer, Client};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};
use trimtab_tests::eventually::WAIT_TIMEOUT;
use trimtab_tests::registry::Registry;

use crate::callers::RATE;
use crate::callers::probe::{Request, Setup};
use crate::instances::SERVICE;
use crate::requests::{Call, Requests, now};

/// Header whose value the probe uses as the request's [`StickyKey`].
const STICKY_KEY_HEADER: &str = "test-sticky-key";

/// A caller that runs until dropped.
pub(crate) struct Native(Option<Runtime>);

/// Starts a caller that records its results in `requests`.
pub(crate) fn start(endpoints: &str, requests: &Requests) -> Native {
    let runtime = runtime();
    runtime.spawn(call_steadily(endpoints.to_owned(), requests.clone()));
    Native(Some(runtime))
}

async fn call_steadily(endpoints: String, requests: Requests) {
    let client = Client::new(&endpoints).expect("a client");
    let balancer = client.service(SERVICE).connect().await.expect("a balancer");
    let client = CatalogClient::new(balancer);
    let mut ticks = interval(Duration::from_secs(1) / RATE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let (mut client, requests) = (client.clone(), requests.clone());
        tokio::spawn(async move {
            let started_at = now();
            let response = client.get_item(GetItemRequest::default()).await;
            requests.record(ended(started_at, &response));
        });
    }
}

fn runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build();
    runtime.expect("a runtime")
}

fn ended(started_at: f64, reply: &Result<Response<GetItemResponse>, Status>) -> Call {
    let headers: &MetadataMap = match reply {
        Ok(response) => response.metadata(),
        Err(status) => status.metadata(),
    };
    let header = |name: &str| Some(headers.get(name)?.to_str().ok()?.to_owned());
    Call {
        started_at,
        release: header("demo-release"),
        instance: header("demo-instance"),
        error: reply.as_ref().err().map(Status::to_string),
    }
}

/// An in-process probe that uses the client crate.
pub(crate) struct NativeProbe {
    balancer: Balancer,
    sender: Sender<Call>,
    ends: Mutex<Receiver<Call>>,
    runtime: Runtime,
}

impl NativeProbe {
    pub(crate) fn start(registry: &Registry, setup: &Setup<'_>) -> Self {
        let runtime = runtime();
        let mut builder = Client::builder();
        if !setup.zone.is_empty() {
            builder = builder.zone(setup.zone);
        }
        if let Some((service, group)) = setup.part_of.and_then(|release| release.split_once('/')) {
            builder = builder.part_of(service, group);
        }
        if let Some(certificate) = &registry.tls {
            builder = builder.tls_dir(certificate);
        }
        let balancer = runtime.block_on(async {
            let client = builder
                .endpoints(&registry.endpoints())
                .build()
                .expect("a client");
            let balancer = client
                .service(setup.target)
                .connect_lazy()
                .expect("a balancer");
            trimtab_tests::eventually::until("the first view", || balancer.source().is_some())
                .await;
            balancer
        });
        let (sender, ends) = channel();
        NativeProbe {
            balancer,
            sender,
            ends: Mutex::new(ends),
            runtime,
        }
    }

    pub(crate) fn begin(&self, request: &Request) {
        let request = request.clone();
        let rewrite = move |mut sent: http::Request<Body>| {
            for (name, value) in &request.headers {
                if name == STICKY_KEY_HEADER {
                    sent.extensions_mut().insert(StickyKey::new(value));
                }
                let name: HeaderName = name.parse().expect("a name");
                let value = value.parse().expect("a value");
                sent.headers_mut().append(name, value);
            }
            if let Some(path) = &request.path {
                *sent.uri_mut() = path.parse::<Uri>().expect("a path");
            }
            sent
        };
        let mut catalog = CatalogClient::new(self.balancer.clone().map_request(rewrite));
        let sender = self.sender.clone();
        self.runtime.spawn(async move {
            let started_at = now();
            let response = catalog.get_item(GetItemRequest::default()).await;
            // The receiver is gone if the scenario has already finished.
            let _ = sender.send(ended(started_at, &response));
        });
    }

    /// Waits for any in-flight request to complete.
    pub(crate) fn next_completed(&self) -> Call {
        let ended = self.ends.lock().recv_timeout(WAIT_TIMEOUT);
        ended.expect("a completed request")
    }
}

impl Drop for Native {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
