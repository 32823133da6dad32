//! The `Instance` lifecycle: serving immediately, registering and shutting down in bounded time.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::ConnectInfo;
use axum::routing::any;
use axum::serve::ListenerExt;
use rustix::process::{getpid, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Barrier, oneshot};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, timeout};
use tokio_stream::StreamExt;
use trimtab_client::{Client, Error, InstanceBuilder, ReadinessHandle, RequestError};
use trimtab_testing::{Clients, FakeRegistry, InstanceStatus};
use trimtab_tests::address::unused_address;
use trimtab_tests::certificates::Certificates;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::process::{Signal, command};
use trimtab_tls::Expected;
use trimtab_tls::connect::handshake;

/// An instance that serves an axum router, set up as in the Rust getting started guide.
pub struct Running {
    pub address: SocketAddr,
    pub task: JoinHandle<Result<(), Error>>,
    registered: JoinHandle<bool>,
    signal: oneshot::Sender<()>,
}

impl Running {
    pub async fn start(instance: InstanceBuilder, app: Router) -> Self {
        let (signal, signaled) = oneshot::channel();
        let instance = instance.shutdown_on(async { signaled.await.unwrap_or(()) });
        let instance = instance.bind(unused_address()).await.unwrap();
        let app = app.into_make_service_with_connect_info::<trimtab_client::incoming::Caller>();
        Self {
            address: instance.local_addr(),
            registered: tokio::spawn(instance.registered()),
            task: tokio::spawn(
                instance.serve(|incoming, stop| {
                    axum::serve(incoming, app).with_graceful_shutdown(stop)
                }),
            ),
            signal,
        }
    }

    pub async fn stop(self) {
        drop(self.signal);
        ended(self.task).await.unwrap();
    }

    /// Sends a request directly to the instance, and returns the stream to read the response from.
    async fn request(&self) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        stream
    }

    async fn assert_serves(&self) {
        assert!(response(self.request().await).await.ends_with("hello"));
    }
}

async fn ended<T>(task: impl Future<Output = Result<T, JoinError>>) -> T {
    timeout(WAIT_TIMEOUT, task).await.unwrap().unwrap()
}

async fn response(mut stream: TcpStream) -> String {
    let mut text = String::new();
    let _closed_or_reset = timeout(WAIT_TIMEOUT, stream.read_to_string(&mut text))
        .await
        .unwrap();
    text
}

async fn start() -> (FakeRegistry, Client) {
    let registry = FakeRegistry::start().await.unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    (registry, client)
}

fn prices(client: &Client) -> InstanceBuilder {
    client.instance("prices").group("v1").id("a")
}

fn hello() -> Router {
    Router::new().fallback("hello")
}

/// Returns a handler that waits on the barrier twice: on entry and again before responding.
fn slow_hello() -> (Router, Arc<Barrier>) {
    let barrier = Arc::new(Barrier::new(2));
    let in_handler = Arc::clone(&barrier);
    let handler = move || async move {
        in_handler.wait().await;
        in_handler.wait().await;
        "hello"
    };
    (Router::new().route("/", any(handler)), barrier)
}

fn status(clients: &Clients) -> Option<InstanceStatus> {
    Some(clients.registration("prices", "a")?.instance.status())
}

async fn until_status(registry: &FakeRegistry, expected: InstanceStatus) {
    registry
        .until("the status", |clients| status(clients) == Some(expected))
        .await
        .unwrap();
}

#[tokio::test]
async fn accepted_socket_has_nagles_algorithm_off() {
    let (_registry, client) = start().await;
    let instance = prices(&client)
        .shutdown_on(pending())
        .bind(unused_address())
        .await
        .unwrap();
    let _caller = TcpStream::connect(instance.local_addr()).await.unwrap();

    let served = instance.serve(|mut incoming, _| async move {
        let connection = incoming.next().await.unwrap().unwrap();
        assert!(connection.socket().nodelay().unwrap());
        Err("checked")
    });

    let error = served.await.unwrap_err();
    assert_eq!(error.to_string(), "failed to serve: checked");
}

#[tokio::test]
async fn instance_serves_without_the_registry_and_registers_when_it_returns() {
    let (mut registry, client) = start().await;
    registry.stop().await;

    let running = Running::start(prices(&client), hello()).await;
    running.assert_serves().await;
    assert!(!running.registered.is_finished());

    registry.restart().await.unwrap();
    assert!(ended(running.registered).await);
    assert_eq!(status(&registry.clients()), Some(InstanceStatus::Ready));
}

#[tokio::test]
async fn in_flight_requests_complete_before_deregistration() {
    let (registry, client) = start().await;
    let (app, barrier) = slow_hello();
    let running = Running::start(prices(&client).grace_period(WAIT_TIMEOUT), app).await;
    until_status(&registry, InstanceStatus::Ready).await;
    let call = running.request().await;
    barrier.wait().await;

    drop(running.signal);
    let is_open = async || TcpStream::connect(running.address).await.is_ok();
    eventually("the port is closed", is_open, |is_open| !is_open).await;
    assert_eq!(status(&registry.clients()), Some(InstanceStatus::Draining));

    barrier.wait().await;
    assert!(response(call).await.ends_with("hello"));
    ended(running.task).await.unwrap();
    assert_eq!(status(&registry.clients()), None);
}

#[tokio::test]
async fn shutdown_completes_even_if_the_registry_and_a_request_hang() {
    let (registry, client) = start().await;
    let (app, barrier) = slow_hello();
    let short = Duration::from_millis(50);
    let running = Running::start(
        prices(&client).drain_timeout(short).grace_period(short),
        app,
    )
    .await;
    until_status(&registry, InstanceStatus::Ready).await;
    let call = running.request().await;
    barrier.wait().await;

    registry.set_unresponsive(true);
    running.stop().await;
    assert_eq!(response(call).await, "");
}

#[tokio::test(start_paused = true)]
async fn server_keeps_running_for_the_drain_delay() {
    let delay = Duration::from_secs(60);
    let client = Client::new(&unused_address().to_string()).unwrap();
    let instance = client.instance("prices").register(false).drain_delay(delay);
    let instance = instance.shutdown_on(async {}).bind(unused_address());

    let started = Instant::now();
    let served = instance.await.unwrap().serve(|_incoming, stop| async move {
        stop.await;
        assert!(started.elapsed() >= delay);
        Ok::<(), Error>(())
    });
    served.await.unwrap();
}

/// Signals affect the whole process, so this test reruns itself in a new one.
#[tokio::test]
async fn second_signal_skips_the_drain_and_third_closes_connections() {
    const MARKER: &str = "SIGNAL_TEST_PASSED";
    let Some(passed) = std::env::var_os(MARKER) else {
        let directory = tempfile::tempdir().unwrap();
        let passed = directory.path().join("passed");
        let status = command(std::env::current_exe().unwrap())
            .arg("second_signal_skips_the_drain")
            .env(MARKER, &passed)
            .status();
        assert!(status.unwrap().success() && passed.exists());
        return;
    };

    let (registry, client) = start().await;
    let hour = Duration::from_secs(3_600);
    let instance = prices(&client).drain_delay(hour).grace_period(hour);
    let instance = instance.bind(unused_address()).await.unwrap();
    let address = instance.local_addr();
    let (app, barrier) = slow_hello();
    let task = tokio::spawn(
        instance.serve(|incoming, stop| axum::serve(incoming, app).with_graceful_shutdown(stop)),
    );
    until_status(&registry, InstanceStatus::Ready).await;
    let interrupt = || kill_process(getpid(), Signal::INT).unwrap();

    interrupt();
    until_status(&registry, InstanceStatus::Draining).await;
    let mut call = TcpStream::connect(address).await.unwrap();
    call.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    timeout(WAIT_TIMEOUT, barrier.wait()).await.unwrap();

    interrupt();
    let is_open = async || TcpStream::connect(address).await.is_ok();
    eventually("the port is closed", is_open, |is_open| !is_open).await;
    assert!(!task.is_finished());

    interrupt();
    ended(task).await.unwrap();
    assert_eq!(response(call).await, "");
    assert_eq!(status(&registry.clients()), None);
    std::fs::write(passed, "").unwrap();
}

#[tokio::test]
async fn rejection_is_only_fatal_on_the_first_registration() {
    let (registry, client) = start().await;
    registry.set_keepalive_interval(Duration::from_millis(20));
    let running = Running::start(prices(&client), hello()).await;
    until_status(&registry, InstanceStatus::Ready).await;

    registry.reject_registrations(Some("not today"));
    registry.expire("prices", "a");
    registry
        .until("two rejections", |clients| {
            clients.rejected_registrations >= 2
        })
        .await
        .unwrap();
    running.assert_serves().await;

    let newcomer = Running::start(prices(&client).id("b"), hello()).await;
    assert_eq!(
        ended(newcomer.task).await.unwrap_err().to_string(),
        "not today"
    );
    assert!(!ended(newcomer.registered).await);

    registry.reject_registrations(None);
    until_status(&registry, InstanceStatus::Ready).await;
}

#[tokio::test]
async fn readiness_survives_registry_outages_and_lost_leases() {
    let (mut registry, client) = start().await;
    registry.set_keepalive_interval(Duration::from_millis(20));
    let readiness = ReadinessHandle::not_ready("warming up");
    let mut running = Running::start(prices(&client).readiness(&readiness), hello()).await;
    assert!(ended(&mut running.registered).await);
    assert_eq!(status(&registry.clients()), Some(InstanceStatus::Starting));

    registry.stop().await;
    readiness.set_ready();
    running.assert_serves().await;
    registry.restart().await.unwrap();
    until_status(&registry, InstanceStatus::Ready).await;

    registry.stop().await;
    readiness.set_not_ready("no database");
    drop(readiness);
    registry.restart().await.unwrap();
    until_status(&registry, InstanceStatus::Starting).await;

    registry.expire("prices", "a");
    let registered = registry.until("a new lease", |clients| status(clients).is_some());
    assert_eq!(
        status(&registered.await.unwrap()),
        Some(InstanceStatus::Starting)
    );
}

#[tokio::test]
async fn unready_instance_keeps_serving_if_another_process_registers_it() {
    let (_registry, client) = start().await;
    let readiness = ReadinessHandle::not_ready("no database");
    let instance = client.instance("prices").register(false);

    let running = Running::start(instance.readiness(&readiness), hello()).await;
    running.assert_serves().await;
    running.stop().await;
}

#[tokio::test]
async fn traffic_fails_over_and_then_fails_as_all_instances_go_unready() {
    let (registry, client) = start().await;
    let http = client.http().build_reqwest().unwrap();
    let get = async || -> Result<String, RequestError> {
        Ok(http
            .get("http://prices.trimtab/")
            .send()
            .await?
            .text()
            .await?)
    };
    let until_served_by = async |group: &str| {
        eventually(group, &get, |text| text.as_deref().ok() == Some(group))
            .await
            .unwrap();
    };

    let [old, new] = [(); 2].map(|()| ReadinessHandle::ready());
    let mut instances = Vec::new();
    for (group, readiness) in [("v1", &old), ("v2", &new), ("v2", &new)] {
        let instance = client.instance("prices").group(group).readiness(readiness);
        let mut running = Running::start(instance, Router::new().fallback(group)).await;
        assert!(ended(&mut running.registered).await);
        instances.push(running);
    }
    let switched = registry.change("prices", |prices| prices.set_weights(&[("v2", 10_000)]));
    switched.unwrap();
    until_served_by("v2").await;

    new.set_not_ready("no database");
    until_served_by("v1").await;

    old.set_not_ready("no database");
    let error = eventually("an error", &get, Result::is_err).await;
    let message = error.unwrap_err().to_string();
    assert!(
        message.contains("no instance of prices is ready: 3 known"),
        "{message}"
    );

    new.set_ready();
    until_served_by("v2").await;
}

#[tokio::test]
async fn existing_axum_handlers_can_extract_the_peer_address() {
    let (_registry, client) = start().await;
    let peer = async |ConnectInfo(peer): ConnectInfo<SocketAddr>| peer.to_string();
    let app = Router::new().fallback(peer);
    let app = app.into_make_service_with_connect_info::<SocketAddr>();

    let instance = prices(&client).shutdown_on(pending());
    let instance = instance.bind(unused_address()).await.unwrap();
    let mut stream = TcpStream::connect(instance.local_addr()).await.unwrap();
    tokio::spawn(instance.serve(|incoming, _| axum::serve(incoming.tap_io(|_| {}), app)));

    let address = stream.local_addr().unwrap().to_string();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    assert!(response(stream).await.ends_with(&address));
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_are_evicted_to_make_room() {
    let certificates = Certificates::default();
    let client = Client::builder().tls_dir(certificates.dir_for("service/prices"));
    let instance = client.build().unwrap().instance("prices");
    let running = Running::start(instance.register(false).tls(true), hello()).await;

    let mut stalled = Vec::new();
    for _ in 0..257 {
        stalled.push(TcpStream::connect(running.address).await.unwrap());
    }

    let socket = TcpStream::connect(running.address).await.unwrap();
    let credentials = certificates.credentials("service/cart");
    let config = credentials.current().client_config(Expected::HostName);
    let handshake = handshake(socket, "localhost", config.unwrap());
    // Without eviction, there would be no room until the 20-second handshake timeout.
    timeout(Duration::from_secs(19), handshake)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn externally_registered_instance_needs_no_group() {
    let (registry, client) = start().await;
    let mut running = Running::start(client.instance("prices").register(false), hello()).await;
    running.assert_serves().await;
    assert_eq!(registry.clients().registrations, []);
    assert!(!ended(&mut running.registered).await);
    running.stop().await;
}

#[tokio::test]
async fn caller_release_is_inferred_only_when_unambiguous() {
    let (registry, client) = start().await;
    let calls_as = async |release: &str| {
        let is_named = |clients: &Clients| matches!(&clients.callers[..], [caller] if caller.part_of == release);
        registry
            .until("the release of the caller", is_named)
            .await
            .unwrap();
    };
    let _inventory = client.service("inventory").connect_lazy().unwrap();
    calls_as("").await;

    let _prices = Running::start(prices(&client), hello()).await;
    calls_as("prices/v1").await;

    let _other = client
        .register("taxes", "v1", "127.0.0.1:1")
        .start()
        .await
        .unwrap();
    calls_as("").await;
}

#[tokio::test]
async fn caller_allowlist_requires_tls() {
    let (_registry, client) = start().await;
    let error = prices(&client)
        .allow(|_| false)
        .bind(unused_address())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("set TRIMTAB_TLS"), "{error}");
}
