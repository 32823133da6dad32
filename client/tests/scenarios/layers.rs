//! HTTP clients that call services through `ResolveLayer`.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::client::legacy::Client as Http;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tower::{Layer, ServiceExt};
use trimtab_client::layer::{Resolve, ResolveLayer, ResponseBody};
use trimtab_client::sticky::StickyKey;
use trimtab_client::{Client, Error, PickInfo};
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};
use trimtab_tests::address::unused_address;

/// An HTTP/1 server that responds with its name and the path of the request.
struct Server {
    address: String,
    calls: Arc<AtomicU32>,
    status: Arc<AtomicU16>,
    running: JoinHandle<()>,
}

impl Server {
    async fn start(name: &'static str) -> Self {
        let listener = TcpListener::bind(unused_address()).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let calls = Arc::new(AtomicU32::new(0));
        let status = Arc::new(AtomicU16::new(200));
        let (counted, answers) = (Arc::clone(&calls), Arc::clone(&status));
        let running = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (counted, answers) = (Arc::clone(&counted), Arc::clone(&answers));
                let service = service_fn(move |request: Request<_>| {
                    let _: &hyper::body::Incoming = request.body();
                    counted.fetch_add(1, Ordering::SeqCst);
                    let said = format!("{name} {}", request.uri().path());
                    let mut response = Response::new(Full::new(Bytes::from(said)));
                    let status = StatusCode::from_u16(answers.load(Ordering::SeqCst));
                    *response.status_mut() = status.unwrap();
                    async { Ok::<_, Infallible>(response) }
                });
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Self {
            address,
            calls,
            status,
            running,
        }
    }

    fn instance(&self, id: &str, group: &str) -> FakeInstance {
        FakeInstance::new(id, group, &self.address)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.running.abort();
    }
}

type Caller = Resolve<Http<HttpConnector, Empty<Bytes>>>;

fn caller(layer: &ResolveLayer) -> Caller {
    layer.layer(Http::builder(TokioExecutor::new()).build_http())
}

fn get(uri: &str) -> Request<Empty<Bytes>> {
    Request::get(uri).body(Empty::new()).unwrap()
}

async fn text(response: Response<ResponseBody<hyper::body::Incoming>>) -> String {
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[tokio::test]
async fn only_hosts_with_the_suffix_are_resolved() {
    let registry = FakeRegistry::start().await.unwrap();
    let (old, new) = (Server::start("old").await, Server::start("new").await);
    let catalog = FakeService::new("catalog")
        .weight("v1", 5_000)
        .weight("v2", 5_000)
        .instance(old.instance("a", "v1"))
        .instance(new.instance("b", "v2"));
    let revision = registry.publish(catalog).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let caller = caller(&ResolveLayer::new(client));
    let mut seen = Vec::new();
    for _ in 0..10 {
        let response = caller
            .clone()
            .oneshot(get("http://Catalog.trimtab/items/7"));
        let response = response.await.unwrap();
        let info: PickInfo = response.extensions().get().cloned().unwrap();
        assert_eq!(info.revision, revision);
        let said = text(response).await;
        let expected = if &*info.group == "v1" {
            "old /items/7"
        } else {
            "new /items/7"
        };
        assert_eq!(said, expected);
        seen.push(said);
    }
    let old_calls = seen.iter().filter(|said| said.starts_with("old")).count();
    assert!((3..=7).contains(&old_calls), "{old_calls}");

    let elsewhere = get(&format!("http://{}/plain", old.address));
    let response = caller.clone().oneshot(elsewhere).await.unwrap();
    assert!(response.extensions().get::<PickInfo>().is_none());
    assert_eq!(text(response).await, "old /plain");

    let unknown = caller
        .oneshot(get("http://nothing.trimtab/"))
        .await
        .unwrap_err();
    let unknown = unknown.downcast_ref::<Error>();
    assert!(matches!(unknown, Some(Error::NotFound(_))), "{unknown:?}");
}

#[tokio::test]
async fn sticky_key_keeps_its_group_through_the_layer() {
    let registry = FakeRegistry::start().await.unwrap();
    let (old, new) = (Server::start("old").await, Server::start("new").await);
    let catalog = FakeService::new("catalog")
        .weight("v1", 5_000)
        .weight("v2", 5_000)
        .instance(old.instance("a", "v1"))
        .instance(new.instance("b", "v2"));
    registry.publish(catalog).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let caller = caller(&ResolveLayer::new(client).suffix(".mesh"));
    for user in ["alice", "bob", "carol", "dave"] {
        let mut groups = Vec::new();
        for _ in 0..6 {
            let mut request = get("http://catalog.mesh/");
            request.extensions_mut().insert(StickyKey::new(user));
            let response = caller.clone().oneshot(request).await.unwrap();
            groups.push(text(response).await);
        }
        groups.dedup();
        assert_eq!(groups.len(), 1, "{user} got responses from {groups:?}");
    }
}

#[tokio::test]
async fn layer_reports_failures_and_avoids_unreachable_endpoints() {
    let registry = FakeRegistry::start().await.unwrap();
    let (dying, healthy) = (Server::start("dying").await, Server::start("healthy").await);
    let catalog = FakeService::new("catalog")
        .weight("v1", 10_000)
        .instance(dying.instance("a", "v1"))
        .instance(healthy.instance("b", "v1"));
    registry.publish(catalog).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let layer = ResolveLayer::new(client).with(|builder| builder.wait_for_ready(true));
    let caller = caller(&layer);
    while dying.calls.load(Ordering::SeqCst) == 0 || healthy.calls.load(Ordering::SeqCst) == 0 {
        caller
            .clone()
            .oneshot(get("http://catalog.trimtab/"))
            .await
            .unwrap();
    }
    healthy.status.store(503, Ordering::SeqCst);
    let reported = registry.until("the failures", |clients| {
        clients.load("catalog", "v1").errors > 0
    });
    let calling = async {
        loop {
            caller
                .clone()
                .oneshot(get("http://catalog.trimtab/"))
                .await
                .unwrap();
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::select! {
        clients = reported => { clients.unwrap(); }
        () = calling => {}
    }
    healthy.status.store(200, Ordering::SeqCst);

    // The server accepts no new connections. A few calls fail, then the layer avoids the server.
    dying.running.abort();
    let mut failed = 0;
    for _ in 0..200 {
        let answer = caller.clone().oneshot(get("http://catalog.trimtab/")).await;
        failed += u32::from(answer.is_err());
    }
    assert!(failed <= 5, "{failed} of 200 failed");
}
