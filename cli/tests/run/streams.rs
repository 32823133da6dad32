//! The teardown of a release to which a caller has an open stream.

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

/// A release without weight, and an open stream from a caller to it.
struct Scene {
    fixture: Fixture,
    supervisor: Supervisor,
    program: TestProgram,
    stream: Option<Streaming<HealthCheckResponse>>,
}

impl Scene {
    async fn open() -> Self {
        let fixture = Fixture::open().await;
        let flags = ["--check", "grpc", "--drain-timeout", "1s"];
        let (mut supervisor, mut program) = fixture.start(&flags).await;
        program.tell("serve-grpc").await;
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
        let mut scene = Self {
            stream: Some(stream.into_inner()),
            fixture,
            supervisor,
            program,
        };
        assert_eq!(scene.next_message().await, ServingStatus::Serving);
        scene.fixture.cluster.register(1, SERVICE, "v2", "b").await;
        let (code, _) = scene.command(&["switch", SERVICE, "v2", "--wait"]).await;
        assert_eq!(code, Some(0));
        scene
    }

    async fn next_message(&mut self) -> ServingStatus {
        let stream = self.stream.as_mut().expect("an open stream");
        let message = stream.message().await.expect("no error");
        message.expect("a message").status()
    }

    /// Runs `trimtab`. Returns its exit code and its stderr.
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

    /// Waits until the program gets SIGTERM, and ends it. Then only the instance of v2 remains.
    async fn ends(mut self) {
        self.program.until("signal TERM").await;
        self.program.tell("exit 0").await;
        assert_eq!(self.supervisor.ended().await, 0);
        assert_eq!(self.fixture.instances().await.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn teardown_gives_open_stream_time_to_end() {
    let mut scene = Scene::open().await;
    let (code, told) = scene.tear_down(&["--idle-for", "0s"]).await;
    assert_eq!(code, Some(3), "{told}");
    let reason = "1 call in flight from 1 caller: \"chat\" (1)";
    assert!(told.contains(reason), "{told}");
    assert!(told.contains("--end-streams-after"), "{told}");

    let (code, told) = scene.tear_down(&["--end-streams-after", "10m"]).await;
    assert_eq!(code, Some(0), "{told}");
    assert!(told.contains(reason), "{told}");
    // After these seconds, the registry has counted the calls in flight again.
    let limit = Duration::from_secs(597);
    let group = eventually(
        "a time limit below 597 s",
        async || scene.group().await,
        |group| group.streams_end_within().is_some_and(|left| left < limit),
    )
    .await;
    assert_eq!((group.state(), group.in_flight), (GroupState::Retiring, 1));
    scene.program.tell("ill").await;
    assert_eq!(scene.next_message().await, ServingStatus::NotServing);
    assert_eq!(scene.program.said().await, Vec::<String>::new());

    scene.stream = None;
    scene.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn program_is_asked_to_end_when_time_of_open_stream_is_over() {
    let mut scene = Scene::open().await;
    let (code, told) = scene.tear_down(&["--end-streams-after", "10m"]).await;
    assert_eq!(code, Some(0), "{told}");
    let (code, told) = scene.tear_down(&["--end-streams-after", "100ms"]).await;
    assert_eq!(code, Some(0), "{told}");
    scene.program.tell("ill").await;
    assert_eq!(scene.next_message().await, ServingStatus::NotServing);
    scene.ends().await;
}
