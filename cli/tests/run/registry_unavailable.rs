//! Tests that an application keeps running during a registry outage and registers when it ends.

use rustix::process::Signal;
use trimtab_proto::v1::InstanceStatus;

use crate::fixture::Fixture;

#[tokio::test(flavor = "multi_thread")]
async fn application_starts_during_outage_and_registers_afterward() {
    let mut fixture = Fixture::new().await;
    fixture.cluster.stop(1).await;
    let (mut supervisor, mut program) = fixture.start(&[]).await;
    program.send("serve").await;
    supervisor.event("check_passed").await;
    let message = supervisor.event("registration_failed").await;
    assert!(message.contains("unavailable"), "{message}");
    fixture.cluster.restart(1).await;
    supervisor.event("registered").await;
    // The failure is reported at most once per instance status.
    assert!(supervisor.count("registration_failed") <= 2);
    fixture.wait_for_status(InstanceStatus::Ready).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn application_keeps_running_and_can_shut_down_during_outage() {
    let mut fixture = Fixture::new().await;
    let (mut supervisor, mut program) = fixture.start_registered(&[]).await;
    fixture.cluster.stop(1).await;
    assert!(!program.messages().await.contains(&"signal TERM".to_owned()));
    supervisor.signal(Signal::TERM);
    program.until("signal TERM").await;
    program.send("exit 0").await;
    assert_eq!(supervisor.wait_for_exit().await, 0);
    // `registry_unavailable` can occur at any point, so exclude it from the order check.
    supervisor
        .events
        .retain(|event| event != "registry_unavailable");
    let reported = ["draining", "drain_incomplete", "stopping", "exited"];
    assert_eq!(supervisor.events[3..7], reported);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_change_during_an_outage_is_reported_after_it() {
    let mut fixture = Fixture::new().await;
    let flags = ["--check", "/health", "--failure-threshold", "1"];
    let (mut supervisor, mut program) = fixture.start_registered(&flags).await;
    fixture.cluster.stop(1).await;
    program.send("unhealthy").await;
    supervisor.event("unready").await;
    supervisor.event("status_update_failed").await;
    fixture.cluster.restart(1).await;
    fixture.wait_for_status(InstanceStatus::Starting).await;
    program.send("healthy").await;
    fixture.wait_for_status(InstanceStatus::Ready).await;
}
