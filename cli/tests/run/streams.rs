//! Tests tearing down a release that still has an open stream.

use std::time::Duration;

use tonic::Streaming;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use trimtab_client::Client;
use trimtab_proto::v1::{GroupState, GroupStatus};
use trimtab_tests::eventually::eventually;

use crate::fixture::{Fixture, SERVICE};
use crate::supervisor::{Supervisor, trimtab};
use crate::test_program::{STREAM, TestProgram};

/// A release that has lost its weight but is still serving a stream to a caller.
struct StreamFixture {
    fixture: Fixture,
    supervisor: Supervisor,
    program: TestProgram,
    stream: Option<Streaming<HealthCheckResponse>>,
}

impl StreamFixture {
    async fn new() -> Self {
        let fixture = Fixture::new().await;
        let flags = ["--check", "grpc", "--drain-timeout", "1s"];
        let (mut supervisor, mut program) = fixture.start(&flags).await;
        program.send("serve-grpc").await;
        supervisor.event("registered").await;
        let client = Client::builder().name("chat");
        let client = client
            .endpoints(&fixture.cluster.endpoints())
            .build()
            .unwrap();
        let balancer = client.service(SERVICE).connect().await.unwrap();
        let request = HealthCheckRequest {
            service: STREAM.to_owned(),
        };
        let stream = HealthClient::new(balancer).watch(request).await.unwrap();
        let mut streams = Self {
            stream: Some(stream.into_inner()),
            fixture,
            supervisor,
            program,
        };
        assert_eq!(streams.next_message().await, ServingStatus::Serving);
        streams
            .fixture
            .cluster
            .register(1, SERVICE, "v2", "b")
            .await;
        let (code, _) = streams.command(&["switch", SERVICE, "v2", "--wait"]).await;
        assert_eq!(code, Some(0));
        streams
    }

    async fn next_message(&mut self) -> ServingStatus {
        let stream = self.stream.as_mut().expect("an open stream");
        let message = stream.message().await.expect("no error");
        message.expect("a message").status()
    }

    /// Runs `trimtab` and returns its exit code and stderr.
    async fn command(&self, arguments: &[&str]) -> (Option<i32>, String) {
        let mut command = trimtab();
        command.args(["--endpoints", &self.fixture.cluster.endpoints()]);
        let done = command.args(arguments).output().await.unwrap();
        (done.status.code(), String::from_utf8(done.stderr).unwrap())
    }

    async fn tear_down(&self, flags: &[&str]) -> (Option<i32>, String) {
        self.command(&[&["teardown", SERVICE, "v1", "--no-wait"], flags].concat())
            .await
    }

    async fn group(&self) -> GroupStatus {
        let status = self.fixture.cluster.operator().describe(SERVICE).await;
        status.unwrap().group("v1").unwrap().clone()
    }

    /// Waits for SIGTERM, tells the program to exit, and asserts that only the v2 instance remains.
    async fn assert_exits(mut self) {
        self.program.until("signal TERM").await;
        self.program.send("exit 0").await;
        assert_eq!(self.supervisor.wait_for_exit().await, 0);
        assert_eq!(self.fixture.instances().await.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn teardown_waits_for_open_stream() {
    let mut streams = StreamFixture::new().await;
    let (code, reported) = streams.tear_down(&["--idle-for", "0s"]).await;
    assert_eq!(code, Some(3), "{reported}");
    let reason = "1 request in flight from 1 caller: \"chat\" (1)";
    assert!(reported.contains(reason), "{reported}");
    assert!(reported.contains("--end-streams-after"), "{reported}");

    let (code, reported) = streams.tear_down(&["--end-streams-after", "10m"]).await;
    assert_eq!(code, Some(0), "{reported}");
    assert!(reported.contains(reason), "{reported}");
    // Wait three seconds for the registry to recount the in-flight requests.
    let limit = Duration::from_secs(597);
    let group = eventually(
        "less than 597 s remaining",
        async || streams.group().await,
        |group| group.streams_end_within().is_some_and(|left| left < limit),
    )
    .await;
    assert_eq!((group.state(), group.in_flight), (GroupState::Retiring, 1));
    streams.program.send("unhealthy").await;
    assert_eq!(streams.next_message().await, ServingStatus::NotServing);
    assert_eq!(streams.program.messages().await, Vec::<String>::new());

    streams.stream = None;
    streams.assert_exits().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn application_is_stopped_when_stream_deadline_expires() {
    let mut streams = StreamFixture::new().await;
    let (code, reported) = streams.tear_down(&["--end-streams-after", "10m"]).await;
    assert_eq!(code, Some(0), "{reported}");
    let (code, reported) = streams.tear_down(&["--end-streams-after", "100ms"]).await;
    assert_eq!(code, Some(0), "{reported}");
    streams.program.send("unhealthy").await;
    assert_eq!(streams.next_message().await, ServingStatus::NotServing);
    streams.assert_exits().await;
}
