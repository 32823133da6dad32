//! HTTP requests through the reqwest integration and the tower service.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::response::Redirect;
use axum::routing::{any, get};
use futures_util::stream;
use http::{HeaderMap, StatusCode};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use reqwest_middleware::{ClientWithMiddleware, RequestBuilder};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use trimtab_client::incoming::Caller;
use trimtab_client::sticky::StickyKey;
use trimtab_client::{
    Client, Deadline, Error, Idempotent, PickInfo, RequestError, RequestErrorKind, RetryPolicy,
};
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::server::Server;

use crate::broken_instances::{client_for, listen};
use crate::end_users::serve_app;
use crate::in_flight::until_in_flight;
use crate::serving::Running;

const URL: &str = "http://catalog.trimtab/";

/// A `catalog` service whose instances only support HTTP/1.1.
struct Catalog {
    registry: FakeRegistry,
    client: Client,
    http: ClientWithMiddleware,
    servers: Vec<Server>,
}

impl Catalog {
    /// Starts one instance per (group, router) pair, and weights the groups equally.
    async fn start(instances: &[(&str, Router)]) -> Self {
        let mut groups: Vec<&str> = instances.iter().map(|(group, _)| *group).collect();
        groups.dedup();
        let mut service = FakeService::new("catalog");
        for group in &groups {
            service = service.weight(*group, 10_000 / groups.len() as u32);
        }

        let mut servers = Vec::new();
        for (id, (group, app)) in instances.iter().enumerate() {
            let server = serve_http1(app.clone());
            service = service.instance(FakeInstance::new(id.to_string(), *group, server.address()));
            servers.push(server);
        }

        let registry = FakeRegistry::start().await.unwrap();
        registry.publish(service).unwrap();
        let client = Client::new(&registry.endpoint()).unwrap();
        let http = client.http().build_reqwest().unwrap();
        Self {
            registry,
            client,
            http,
            servers,
        }
    }

    /// Sends requests until one returns `expected`, which shows that its instance is connected.
    async fn wait_for_response(&self, expected: &str) {
        eventually(
            "the expected response",
            async || text(self.http.get(URL)).await,
            |text| text == expected,
        )
        .await;
    }
}

pub fn serve_http1(app: Router) -> Server {
    Server::with_listener(&unused_address().to_string(), |listener| async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = TowerToHyperService::new(app.clone());
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
        Err("the listener has failed")
    })
}

fn responds_with(text: &'static str) -> Router {
    Router::new().fallback(text)
}

fn panics() -> Router {
    // `resume_unwind` panics without printing to stderr.
    Router::new().fallback(async || -> StatusCode { std::panic::resume_unwind(Box::new(())) })
}

async fn text(request: RequestBuilder) -> String {
    request.send().await.unwrap().text().await.unwrap()
}

#[tokio::test]
async fn requests_follow_the_weights_and_their_sticky_keys() {
    let catalog = Catalog::start(&[("v1", responds_with("v1")), ("v2", responds_with("v2"))]).await;
    catalog.wait_for_response("v1").await;
    catalog.wait_for_response("v2").await;

    let mut old = 0;
    for _ in 0..20 {
        let response = catalog
            .http
            .get("http://Catalog.trimtab/")
            .send()
            .await
            .unwrap();
        let info: PickInfo = response.extensions().get().cloned().unwrap();
        assert_eq!(response.text().await.unwrap(), *info.group);
        old += u32::from(&*info.group == "v1");
    }
    assert!((9..=11).contains(&old), "{old}");

    for user in ["alice", "bob", "carol", "dave"] {
        let request = || catalog.http.get(URL).with_extension(StickyKey::new(user));
        let first = text(request()).await;
        for _ in 0..5 {
            assert_eq!(text(request()).await, first, "{user}");
        }
    }
}

#[tokio::test]
async fn panicking_instance_is_ejected() {
    let healthy = ("v1", responds_with("ok"));
    let catalog =
        Catalog::start(&[("v1", panics()), healthy.clone(), healthy.clone(), healthy]).await;
    // With round robin, only ejection can steer traffic away from an instance.
    let mut policy = trimtab_client::policy::Policy::default();
    policy.balancing = trimtab_client::policy::Balancing::RoundRobin;
    catalog
        .registry
        .change("catalog", |service| service.set_policy(policy))
        .unwrap();

    let mut failed = 0;
    for _ in 0..200 {
        failed += u32::from(catalog.http.post(URL).send().await.is_err());
    }
    assert!((5..=10).contains(&failed), "{failed} of 200 failed");
}

#[tokio::test]
async fn refused_connection_is_retried_even_with_a_streaming_body() {
    let closing = Router::new().fallback(([("connection", "close")], "v1"));
    let echo = Router::new().fallback(async |body: String| body);
    let mut catalog = Catalog::start(&[("v1", closing), ("v2", echo)]).await;
    catalog.wait_for_response("v1").await;

    catalog.servers[0].kill();
    for _ in 0..10 {
        let parts = ["a", "b", "c"]
            .map(|part| Ok::<_, Infallible>(http_body::Frame::data(part.as_bytes())));
        let body = reqwest::Body::wrap(http_body_util::StreamBody::new(stream::iter(parts)));
        assert_eq!(text(catalog.http.post(URL).body(body)).await, "abc");
    }
}

#[tokio::test]
async fn requests_are_only_retried_when_safe() {
    let unavailable = Router::new().fallback(StatusCode::SERVICE_UNAVAILABLE);
    for (app, method, is_marked, attempts) in [
        (panics(), "POST", false, 1),
        (panics(), "GET", false, 2),
        (panics(), "GET", true, 3),
        (unavailable.clone(), "GET", false, 1),
        (unavailable, "POST", true, 3),
    ] {
        let catalog =
            Catalog::start(&[("v1", app.route("/last", get(StatusCode::NOT_FOUND)))]).await;
        let mut request = catalog.http.request(method.parse().unwrap(), URL).body("x");
        if is_marked {
            request = request.with_extension(Idempotent);
        }
        drop(request.send().await);

        text(catalog.http.get(format!("{URL}last"))).await;
        let reported = catalog.registry.until("the last call", |clients| {
            clients.load("catalog", "v1").client_errors > 0
        });
        let errors = reported.await.unwrap().load("catalog", "v1").errors;
        assert_eq!(errors, attempts, "{method} {is_marked}");
    }
}

#[tokio::test]
async fn client_and_request_settings_reach_the_instance() {
    let describe = async |headers: HeaderMap, body: String| {
        let hours = Deadline::from_headers(&headers)
            .unwrap()
            .remaining()
            .as_secs()
            .div_ceil(3_600);
        format!(
            "{:?} {:?} {hours}h {body}",
            headers["host"], headers["team"]
        )
    };
    let app = Router::new()
        .route("/", any(describe))
        .route("/moved", any(Redirect::temporary("/")))
        .route("/away", any(Redirect::temporary("http://other.trimtab/")));
    let catalog = Catalog::start(&[("v1", app)]).await;
    let mut headers = HeaderMap::new();
    headers.insert("team", "shop".parse().unwrap());
    let hour = Duration::from_secs(3_600);
    let http = catalog
        .client
        .http()
        .timeout(hour)
        .default_headers(headers)
        .build_reqwest()
        .unwrap();

    assert_eq!(text(http.get(URL)).await, r#""catalog.trimtab" "shop" 1h "#);

    let request = http
        .post(format!("{URL}moved"))
        .header("team", "search")
        .timeout(2 * hour)
        .json(&[7]);
    let response = request.send().await.unwrap();
    assert_eq!(response.url().as_str(), URL);
    assert_eq!(
        response.text().await.unwrap(),
        r#""catalog.trimtab" "search" 2h [7]"#
    );

    let aliased = http
        .get(format!("{URL}away"))
        .header("host", "other.trimtab");
    assert_eq!(text(aliased).await, r#""other.trimtab" "shop" 1h "#);

    let error = http.get(format!("{URL}away")).send().await.unwrap_err();
    assert_eq!(RequestError::from(error).kind(), RequestErrorKind::Invalid);

    let http = catalog.client.http().follow_redirects(false);
    let http = http.build_reqwest().unwrap();
    let response = http.get(format!("{URL}away")).send().await.unwrap();
    assert_eq!(response.status(), StatusCode::TEMPORARY_REDIRECT);
}

#[tokio::test]
async fn timeout_covers_headers_and_body() {
    let stalls = async || Body::from_stream(stream::pending::<Result<String, Infallible>>());
    let app = Router::new()
        .route("/body", get(stalls))
        .fallback(pending::<()>);
    let catalog = Catalog::start(&[("v1", app)]).await;

    let request = catalog.http.get(URL).timeout(Duration::from_millis(50));
    assert!(request.send().await.unwrap_err().is_timeout());

    let response = catalog
        .http
        .get(format!("{URL}body"))
        .timeout(WAIT_TIMEOUT)
        .send()
        .await
        .unwrap();

    // Auto-advance would take the balancer through the whole timeout a millisecond at a time.
    tokio::time::pause();
    tokio::time::advance(WAIT_TIMEOUT).await;
    assert!(response.text().await.unwrap_err().is_timeout());
}

#[tokio::test]
async fn already_expired_deadline_does_not_count_against_an_instance() {
    let catalog =
        Catalog::start(&[("v1", responds_with("ok").route("/hang", get(pending::<()>)))]).await;
    text(catalog.http.get(URL)).await;

    let late = catalog
        .http
        .get(format!("{URL}hang"))
        .with_extension(Deadline::after(Duration::ZERO));
    assert!(late.send().await.unwrap_err().is_timeout());

    text(catalog.http.get(URL)).await;
    let reported = catalog.registry.until("two calls", |clients| {
        clients.load("catalog", "v1").requests >= 2
    });
    assert_eq!(reported.await.unwrap().load("catalog", "v1").errors, 0);
}

#[tokio::test]
async fn unsupported_urls_and_settings_are_rejected() {
    let Catalog { client, http, .. } = &Catalog::start(&[("v1", responds_with("ok"))]).await;
    for (request, expected) in [
        (http.get("https://catalog.trimtab/"), "must be http://"),
        (
            http.get("http://catalog.trimtab:8080/"),
            "must not include a port",
        ),
        (
            http.get("http://nothing.trimtab/"),
            "the service is not registered",
        ),
        (
            http.get(URL).version(http::Version::HTTP_2),
            "http2_prior_knowledge",
        ),
    ] {
        let error = request.send().await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }

    let pinged = client.service("catalog").keepalive_time(WAIT_TIMEOUT);
    assert!(matches!(
        client.http().service(pinged).build_service(),
        Err(Error::Invalid(_))
    ));
}

/// Returns a client whose requests wait for an instance to become available.
fn waiting_client(client: &Client) -> ClientWithMiddleware {
    let catalog = client
        .service("catalog")
        .wait_for_ready(true)
        .timeout(WAIT_TIMEOUT);
    client.http().service(catalog).build_reqwest().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn upgraded_connection_is_in_flight_until_the_instance_closes_it() {
    let echo = async |request: Request| {
        tokio::spawn(async {
            let socket = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
            let (mut reader, mut writer) = tokio::io::split(socket);
            tokio::io::copy(&mut reader, &mut writer).await
        });
        (
            StatusCode::SWITCHING_PROTOCOLS,
            [("connection", "upgrade"), ("upgrade", "websocket")],
        )
    };
    let cluster = Cluster::start(1).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let instance = client
        .instance("catalog")
        .group("v1")
        .grace_period(Duration::ZERO);
    let running = Running::start(instance, Router::new().fallback(echo)).await;

    let http = waiting_client(&client);
    let open = async || {
        let request = http
            .get(URL)
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        request.send().await.unwrap().upgrade().await.unwrap()
    };
    let (mut socket, other) = tokio::join!(open(), open());
    socket.write_u8(7).await.unwrap();
    assert_eq!(socket.read_u8().await.unwrap(), 7);
    until_in_flight(&cluster, 2).await;
    drop(other);
    until_in_flight(&cluster, 1).await;

    running.stop().await;
    timeout(WAIT_TIMEOUT, socket.read_u8())
        .await
        .unwrap()
        .unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn axum_and_reqwest_verify_each_others_identity() {
    let cluster = Cluster::start_secure(1).await;
    let [catalog, thief, cart] = ["service/catalog", "service/thief", "service/cart"]
        .map(|role| crate::tls::client(&cluster, role));
    let identity =
        async |ConnectInfo(caller): ConnectInfo<Caller>| caller.identity().unwrap().to_owned();
    let app = Router::new().fallback(identity);

    let running = Running::start(catalog.instance("catalog").group("v1"), app.clone()).await;
    assert_eq!(
        text(waiting_client(&cart).get(URL)).await,
        "spiffe://trimtab/service/cart"
    );
    running.stop().await;

    // An impostor is listening on the registered address.
    let stolen = Running::start(thief.instance("catalog").register(false).tls(true), app).await;
    let registration = catalog
        .register("catalog", "v1", stolen.address.to_string())
        .tls(true);
    let _registration = registration.start().await.unwrap();
    let http = cart.http().build_reqwest().unwrap();
    eventually(
        "an error with the wrong identity",
        async || http.get(URL).send().await.unwrap_err().to_string(),
        |message| message.contains("belongs to spiffe://trimtab/service/thief"),
    )
    .await;
}

#[tokio::test]
async fn safe_method_retries_are_configurable() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&attempts);
    let count = tower::util::MapRequestLayer::new(move |request: Request| {
        counter.fetch_add(1, Ordering::SeqCst);
        request
    });
    let Catalog { client, .. } = &Catalog::start(&[("v1", panics().layer(count))]).await;

    for retries in [0, 2] {
        let policy = RetryPolicy::default().safe_method_retries(retries);
        let http = client
            .http()
            .service(client.service("catalog").retry(policy));
        http.build_reqwest()
            .unwrap()
            .get(URL)
            .send()
            .await
            .unwrap_err();
        assert_eq!(attempts.swap(0, Ordering::SeqCst), 1 + retries);
    }
}

#[tokio::test]
async fn other_hosts_go_through_reqwest_with_its_own_default_headers() {
    let echo = async |headers: HeaderMap| headers["from"].to_str().unwrap().to_owned();
    let catalog = Catalog::start(&[("v1", Router::new().fallback(echo))]).await;
    let from = |value: &str| {
        let mut headers = HeaderMap::new();
        headers.insert("from", value.parse().unwrap());
        headers
    };

    let plain = reqwest::Client::builder().default_headers(from("reqwest"));
    let trimtab = catalog.client.http().default_headers(from("trimtab"));
    let http = reqwest_middleware::ClientBuilder::new(plain.no_proxy().build().unwrap())
        .with(trimtab.build_middleware().unwrap())
        .build();

    let direct = format!("http://{}/", catalog.servers[0].address());
    assert_eq!(text(http.get(direct)).await, "reqwest");
    assert_eq!(text(http.get(URL)).await, "trimtab");
    assert_eq!(text(http.get("http://catalog.trimtab./")).await, "trimtab");
}

#[tokio::test]
async fn grpc_timeout_header_applies_to_trusted_requests() {
    let hangs = Router::new().fallback(pending::<()>);
    let Catalog { client, .. } = &Catalog::start(&[("v1", hangs)]).await;
    let trusted = client.service("catalog").untrusted_requests(false);
    let http = client.http().service(trusted).build_reqwest().unwrap();

    let request = http.get(URL).header("grpc-timeout", "50m").send();
    let result = timeout(WAIT_TIMEOUT, request).await.unwrap();
    assert!(result.unwrap_err().is_timeout());
}

#[test]
fn requests_fail_clearly_after_the_client_runtime_shuts_down() {
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let client = runtime().block_on(async { Client::new(&unused_address().to_string()) });
    let http = client.unwrap().http().build_reqwest().unwrap();

    let error = runtime().block_on(http.get(URL).send()).unwrap_err();
    assert_eq!(
        RequestError::from(error).kind(),
        RequestErrorKind::RuntimeShutDown
    );
}

#[tokio::test]
async fn split_cookies_are_joined_for_http1() {
    let echo = async |headers: HeaderMap| headers["cookie"].to_str().unwrap().to_owned();
    let catalog = Catalog::start(&[("v1", Router::new().fallback(echo))]).await;

    let request = catalog.http.get(URL).header("cookie", "a=1");
    assert_eq!(text(request.header("cookie", "b=2")).await, "a=1; b=2");
}

#[tokio::test]
async fn connection_is_only_reused_within_the_pool_idle_timeout() {
    let instance =
        listen(|number, stream| serve_app(stream, Router::new().fallback(number.to_string())));
    let (_registry, client) = client_for(&[&instance.await]).await;
    let is_reused =
        async |http: &ClientWithMiddleware| text(http.get(URL)).await == text(http.get(URL)).await;

    let unlimited = client.http().pool_idle_timeout(None);
    let unlimited = unlimited.build_reqwest().unwrap();
    eventually(
        "reuse",
        async || is_reused(&unlimited).await,
        |is_reused| *is_reused,
    )
    .await;

    let expired = client.http().pool_idle_timeout(Duration::ZERO);
    let expired = expired.build_reqwest().unwrap();
    for _ in 0..10 {
        assert!(!is_reused(&expired).await);
    }
}
