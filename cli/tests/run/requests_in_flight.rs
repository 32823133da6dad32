//! Tests that the stop signal waits for in-flight requests, up to the drain timeout.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use trimtab_client::Client;

use crate::fixture::{Fixture, SERVICE};
use crate::test_program::STREAM;

/// Sends a partial request from a client that the registry doesn't know about.
async fn start_request(fixture: &Fixture) -> TcpStream {
    let mut stream = TcpStream::connect(&fixture.address).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_signal_waits_for_request_from_unknown_client() {
    let fixture = Fixture::new().await;
    let flags = ["--drain-timeout", "10m"];
    let (mut supervisor, mut program) = fixture.start_registered(&flags).await;
    let mut request = start_request(&fixture).await;
    supervisor.signal(Signal::TERM);
    supervisor.event("requests_in_flight").await;
    assert_eq!(program.messages().await, [""; 0]);

    request.write_all(b"\r\n").await.unwrap();
    let mut response = String::new();
    request.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    program.until("signal TERM").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_signal_waits_for_a_stream_and_not_for_an_idle_client() {
    let fixture = Fixture::new().await;
    let flags = ["--check", "grpc", "--drain-timeout", "10m"];
    let (mut supervisor, mut program) = fixture.start(&flags).await;
    program.send("serve-grpc").await;
    supervisor.event("registered").await;
    let client = Client::new(&fixture.cluster.endpoints()).unwrap();
    let mut health = HealthClient::new(client.service(SERVICE).connect().await.unwrap());
    let request = HealthCheckRequest {
        service: STREAM.to_owned(),
    };
    let mut stream = health.watch(request).await.unwrap().into_inner();
    stream.message().await.unwrap();

    supervisor.signal(Signal::TERM);
    supervisor.event("requests_in_flight").await;
    program.send("unhealthy").await;
    let message = stream.message().await.unwrap().unwrap();
    assert_eq!(message.status(), ServingStatus::NotServing);
    assert_eq!(program.messages().await, [""; 0]);
    drop(stream);
    program.until("signal TERM").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_request_is_reported_at_drain_timeout() {
    let fixture = Fixture::new().await;
    let flags = ["--drain-timeout", "3s"];
    let (mut supervisor, mut program) = fixture.start_registered(&flags).await;
    let _request = start_request(&fixture).await;
    supervisor.signal(Signal::TERM);
    let message = supervisor.event("drain_incomplete").await;
    assert!(message.contains("1 connection"), "{message}");
    program.until("signal TERM").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_signal_waits_for_the_drain_delay() {
    let fixture = Fixture::new().await;
    let (supervisor, mut program) = fixture.start_registered(&["--drain-delay", "1s"]).await;
    let requested = Instant::now();
    supervisor.signal(Signal::TERM);
    program.until("signal TERM").await;
    assert!(requested.elapsed() >= Duration::from_secs(1));
}
