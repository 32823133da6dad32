//! Runs the examples of the client crate with a real registry.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test fails by panicking, and so does what sets it up"
)]

use std::collections::BTreeMap;
use std::convert::Infallible;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_client::Client;
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::WAIT_TIMEOUT;
use trimtab_tests::process::{Process, Signal, command};

/// A running example. It is killed when this is dropped.
struct Example(Process);

impl Example {
    fn run(name: &str, arguments: &[&str]) -> Example {
        // Cargo builds tests in `target/*/deps` and examples in `target/*/examples`.
        let test = std::env::current_exe().expect("a path");
        let built = test.parent().and_then(|deps| deps.parent());
        let example = built.expect("a target directory").join("examples");
        let mut command = command(example.join(name));
        command.args(arguments);
        Example(Process::start_with_lines(name, command))
    }

    /// Reads lines until one contains all `parts`. Returns that line.
    fn says(&self, parts: &[&str]) -> String {
        loop {
            let line = self.0.line();
            // The output is shown if the test fails.
            println!("{line}");
            if parts.iter().all(|part| line.contains(part)) {
                return line;
            }
        }
    }

    /// Sends SIGTERM, because programs that a shell starts in the background ignore SIGINT.
    fn terminate(&self) {
        self.0.signal(Signal::TERM);
    }

    fn ends_well(mut self) {
        let status = self.0.wait();
        assert!(status.success(), "{status}");
    }

    /// Stops the example. Panics if one of its calls failed.
    fn fails_never(mut self) {
        self.terminate();
        self.0.wait();
        while let Some(line) = self.0.next_line() {
            assert!(!line.contains("failed"), "{line}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_follows_a_switch_between_instances_that_come_and_go() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let caller = Example::run("caller", &[&endpoints]);
    let old = Example::run("instance", &["v1", &endpoints]);
    old.says(&["serves v1 at 127.0.0.1:"]);
    caller.says(&["item", "from v1"]);

    let new = Example::run("instance", &["v2", &endpoints]);
    new.says(&["serves v2 at 127.0.0.1:"]);
    let switch = ServiceShift::new("catalog", ShiftTarget::SwitchTo("v2".to_owned()));
    let (operator, options) = (cluster.operator(), ChangeOptions::default());
    operator.shift(&[switch], &options).await.expect("switched");
    caller.says(&["item", "from v2"]);

    old.terminate();
    old.says(&["every caller has confirmed: true"]);
    old.ends_well();
    caller.says(&["item", "from v2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_waits_for_registry_at_start_and_ends_in_order_on_sigterm() {
    let mut cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    cluster.stop(1).await;
    let instance = Example::run("instance", &["v1", &endpoints]);
    instance.says(&["listens at 127.0.0.1:"]);
    cluster.start_again(1).await;
    instance.says(&["serves v1 at 127.0.0.1:"]);
    instance.terminate();
    instance.says(&["every caller has confirmed: true"]);
    instance.ends_well();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_stops_in_order_fails_no_call() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let first = Example::run("graceful_shutdown", &["v1", &endpoints]);
    first.says(&["serves v1 at 127.0.0.1:"]);
    let caller = Example::run("caller", &[&endpoints]);
    caller.says(&["slow item", "from v1"]);
    let second = Example::run("graceful_shutdown", &["v1", &endpoints]);
    second.says(&["serves v1"]);
    first.terminate();
    first.says(&["told to stop"]);
    first.says(&["no caller sends anything new"]);
    first.says(&["ended in order"]);
    first.ends_well();
    // This reads all remaining lines of the caller.
    caller.fails_never();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_caller_finds_instances_that_speak_no_grpc() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let server = serve_http("hello").await;
    let client = Client::new(&endpoints).expect("a client");
    let registration = client.register("hello", "v1", &server);
    let registration = registration.start().await.expect("registered");
    let caller = Example::run("http_caller", &["hello", &endpoints]);
    caller.says(&["hello from v1 at", &server]);
    let other = serve_http("good day").await;
    let next = client.register("hello", "v1", &other);
    let next = next.start().await.expect("registered");
    registration.drain(WAIT_TIMEOUT).await.expect("drained");
    caller.says(&["good day from v1 at", &other]);
    drop(next);
}

/// Starts an HTTP server that responds to each request with `says`. Returns its address.
async fn serve_http(says: &'static str) -> String {
    let listener = TcpListener::bind(unused_address()).await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(move |_: Request<hyper::body::Incoming>| async move {
                Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(says))))
            });
            let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection);
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn users_move_to_the_canary_and_never_back() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let old = Example::run("instance", &["v1", &endpoints]);
    old.says(&["serves v1"]);
    let new = Example::run("instance", &["v2", &endpoints]);
    new.says(&["serves v2"]);
    let users = Example::run("sticky_canary", &[&endpoints]);
    users.says(&["users on v1: 20, on v2: 0"]);
    let mut on_new = 0;
    for share in [3_000, 7_000, 10_000] {
        let weights = BTreeMap::from([("v1".to_owned(), 10_000 - share), ("v2".to_owned(), share)]);
        let shift = ServiceShift::new("catalog", ShiftTarget::Weights(weights));
        let (operator, options) = (cluster.operator(), ChangeOptions::default());
        operator.shift(&[shift], &options).await.expect("shifted");
        // Each step moves some of the 20 users to v2.
        let count = |line: &str| -> usize {
            let (_, number) = line.rsplit_once(' ').expect("a number");
            number.parse().expect("a number")
        };
        loop {
            let line = users.says(&["users on v1:"]);
            assert!(count(&line) >= on_new, "a user moved back to v1: {line}");
            if count(&line) > on_new {
                on_new = count(&line);
                break;
            }
        }
    }
    users.says(&["users on v1: 0, on v2: 20"]);
    users.fails_never();
}
