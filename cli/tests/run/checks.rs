//! Health checks: when a program is registered, and how later checks change its status.

use rustix::process::Signal;
use trimtab_client::Error;
use trimtab_proto::v1::InstanceStatus;
use trimtab_tests::proxy::Proxy;

use crate::fixture::Fixture;

#[tokio::test(flavor = "multi_thread")]
async fn a_program_is_ready_when_its_check_passes_and_not_before() {
    let fixture = Fixture::new().await;
    let (mut supervisor, mut program) = fixture.start(&["--check", "/health"]).await;
    program.send("ill").await;
    program.send("serve").await;
    // The second check starts only after the supervisor has handled the result of the first one.
    program.until("asked").await;
    program.until("asked").await;
    assert_eq!(fixture.instances().await, []);
    assert_eq!(supervisor.count("registered"), 0);

    program.send("well").await;
    let message = supervisor.event("registered").await;
    assert_eq!(message, format!("registered at {}", fixture.address));
    let instances = fixture.instances().await;
    assert_eq!(instances.len(), 1);
    let instance = instances[0].instance();
    assert_eq!(instance.status(), InstanceStatus::Ready);
    assert_eq!(
        (&*instance.id, &*instance.address),
        ("a", &*fixture.address)
    );
    assert_eq!(supervisor.events, ["started", "check_passed", "registered"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flapping_check_makes_it_unready_and_never_takes_it_out() {
    let fixture = Fixture::new().await;
    let flags = ["--check", "/health", "--failure-threshold", "2"];
    let (mut supervisor, mut program) = fixture.start_registered(&flags).await;
    let lease = fixture.wait_for_status(InstanceStatus::Ready).await;
    for _ in 0..3 {
        program.send("ill").await;
        let message = supervisor.event("unready").await;
        assert!(message.contains("2 checks failed"), "{message}");
        assert!(message.contains("answered 503"), "{message}");
        assert_eq!(
            fixture.wait_for_status(InstanceStatus::Starting).await,
            lease
        );
        let reason = &fixture.instances().await[0].not_ready_reason;
        assert!(
            reason.ends_with("/health: answered 503 Service Unavailable"),
            "{reason}"
        );
        program.send("well").await;
        supervisor.event("ready").await;
        assert_eq!(fixture.wait_for_status(InstanceStatus::Ready).await, lease);
    }
    assert_eq!(supervisor.count("registered"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grpc_server_is_asked_for_its_health() {
    let fixture = Fixture::new().await;
    let (mut supervisor, mut program) = fixture.start(&["--check", "grpc"]).await;
    program.send("serve-grpc").await;
    supervisor.event("registered").await;
    fixture.wait_for_status(InstanceStatus::Ready).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn program_that_is_never_ready_is_stopped_with_exit_code_124() {
    let fixture = Fixture::new().await;
    // The program has to install its signal handler before the timeout, even on a busy machine.
    let flags = ["--start-timeout", "5s"];
    let (mut supervisor, mut program) = fixture.start(&flags).await;
    program.until("signal TERM").await;
    program.send("exit 0").await;
    assert_eq!(supervisor.wait_for_exit().await, 124);
    assert_eq!(fixture.instances().await, []);
    assert_eq!(
        supervisor.events,
        ["started", "stopping", "exited", "deregistered"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn program_that_warms_up_takes_its_address_from_a_dead_instance() {
    let fixture = Fixture::new().await;
    let (catalog, program) = fixture.start_registered(&[]).await;
    catalog.signal(Signal::KILL);
    program.wait_for_death().await;

    let flags = ["--service", "billing", "--check", "/health"];
    let (mut billing, mut program) = fixture.start(&flags).await;
    program.send("ill").await;
    program.send("serve").await;
    // The lease of the dead instance would expire only after ten minutes.
    fixture.wait_until_gone().await;
    let operator = fixture.cluster.operator();
    let route = operator.route("billing").await;
    assert!(matches!(route, Err(Error::NotFound(_))), "{route:?}");
    let output = route.unwrap_err().to_string();
    assert!(
        output.contains("none of its instances was ready"),
        "{output}"
    );

    program.send("well").await;
    billing.event("registered").await;
    let route = operator.route("billing").await.unwrap();
    assert_eq!(
        route.route().weights_by_group(),
        [("v1".to_owned(), 10_000)].into()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn program_that_warms_up_leaves_a_live_instance_at_its_address() {
    let fixture = Fixture::new().await;
    let (_first, mut serving) = fixture.start_registered(&[]).await;
    serving.send("ill").await;
    let lease = fixture.wait_for_status(InstanceStatus::Ready).await;

    let (mut second, _waiting) = fixture.start(&["--check", "/health"]).await;
    second.event("check_pending").await;
    assert_eq!(fixture.wait_for_status(InstanceStatus::Ready).await, lease);
}

#[tokio::test(flavor = "multi_thread")]
async fn program_behind_a_port_proxy_starts_and_is_ready_only_when_it_listens() {
    let fixture = Fixture::new().await;
    let proxy = Proxy::start(&[&fixture.address]);
    let (mut supervisor, _program) = fixture.start(&["--address", &proxy.address()]).await;
    let message = supervisor.event("check_pending").await;
    assert!(message.contains("has closed the connection"), "{message}");
    let _server = tokio::net::TcpListener::bind(&fixture.address)
        .await
        .unwrap();
    supervisor.event("registered").await;
}
