//! A request counts as in flight until its response is fully read or its endpoint is released.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body::{Body, Frame};
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::timeout;
use tower::ServiceExt;
use trimtab_admin::change::Adjustment;
use trimtab_client::Client;
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::instance::Instance;

/// A registry and one `catalog` instance, which sends response headers immediately but holds the
/// body until `finish` is notified.
struct Download {
    cluster: Cluster,
    client: Client,
    finish: Arc<Notify>,
}

impl Download {
    async fn start(status: StatusCode) -> Self {
        let listener = TcpListener::bind(unused_address()).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let finish = Arc::new(Notify::new());
        let finished = Arc::clone(&finish);
        let service = service_fn(move |_| {
            let finished = Arc::clone(&finished);
            let body = futures_util::stream::once(async move {
                finished.notified().await;
                Ok::<_, Infallible>(Frame::data(Bytes::from("last byte")))
            });
            let response = Response::builder().status(status);
            std::future::ready(response.body(StreamBody::new(body)))
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        let cluster = Cluster::start(1).await;
        cluster.register_at(1, "catalog", "v1", "a", &address).await;
        Self {
            client: Client::new(&cluster.endpoints()).unwrap(),
            cluster,
            finish,
        }
    }

    async fn assert_in_flight_until_read(&self, mut body: impl Body + Unpin) {
        until_in_flight(&self.cluster, 1).await;
        self.finish.notify_one();
        while body.frame().await.is_some() {}
        until_in_flight(&self.cluster, 0).await;
    }
}

pub async fn until_in_flight(cluster: &Cluster, requests: u64) {
    let operator = cluster.operator();
    let in_flight = async || {
        let status = operator.describe("catalog").await.unwrap();
        status.group("v1").unwrap().in_flight
    };
    eventually("the in-flight count", in_flight, |found| *found == requests).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn http_request_is_in_flight_until_its_last_byte() {
    let download = Download::start(StatusCode::OK).await;
    let http = download
        .client
        .http()
        .http2_prior_knowledge()
        .build_service()
        .unwrap();
    let request = Request::get("http://catalog.trimtab/").body(Empty::<Bytes>::new());
    // `oneshot` drops the service, so the response alone must keep load reporting alive.
    let body = http.oneshot(request.unwrap()).await.unwrap().into_body();
    download.assert_in_flight_until_read(body).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn error_response_is_in_flight_until_its_last_byte() {
    let download = Download::start(StatusCode::INTERNAL_SERVER_ERROR).await;
    let balancer = download.client.service("catalog").connect().await.unwrap();
    let request = Request::new(tonic::body::Body::empty());
    let body = balancer.oneshot(request).await.unwrap().into_body();
    download.assert_in_flight_until_read(body).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn picked_endpoint_is_in_flight_after_its_picker_was_dropped() {
    let download = Download::start(StatusCode::OK).await;
    let picker = download.client.picker("catalog").connect();
    let endpoint = picker.await.unwrap().pick().await.unwrap();
    until_in_flight(&download.cluster, 1).await;
    endpoint.success();
    until_in_flight(&download.cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_is_withdrawn_before_the_change_is_acknowledged() {
    let cluster = Cluster::start(1).await;
    let instances = [("v1", "a"), ("v2", "b"), ("v2", "c")];
    let instances = instances.map(|(group, id)| Instance::start(group, id));
    for instance in &instances {
        let (group, id, address) = (&instance.group, &instance.id, instance.address());
        cluster.register_at(1, "catalog", group, id, &address).await;
    }
    let client = Client::new(&cluster.endpoints()).unwrap();
    let picker = client.picker("catalog").connect().await.unwrap();
    let mut old = picker.pick().await.unwrap();
    old.established();
    cluster.shift("catalog", &[("v1", 10), ("v2", 9_990)]).await;
    assert!(!old.is_withdrawn());

    let switch = async {
        cluster.shift("catalog", &[("v2", 10_000)]).await;
        assert!(old.is_withdrawn());
    };
    let (woken, ()) = tokio::join!(timeout(WAIT_TIMEOUT, old.withdrawn()), switch);
    woken.unwrap();
    until_in_flight(&cluster, 1).await;
    drop(old);
    until_in_flight(&cluster, 0).await;

    let new = picker.pick().await.unwrap();
    assert!(!new.is_withdrawn());
    cluster
        .adjust("catalog", new.instance_id(), Adjustment::Drain(None))
        .await;
    assert!(new.is_withdrawn());
}
