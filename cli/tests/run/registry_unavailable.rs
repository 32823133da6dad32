//! A program runs without a registry, and is registered as soon as the registry is back.

use rustix::process::Signal;
use trimtab_proto::v1::InstanceStatus;

use crate::fixture::Fixture;

#[tokio::test(flavor = "multi_thread")]
async fn a_program_starts_without_a_registry_and_is_registered_when_it_comes() {
    let mut fixture = Fixture::new().await;
    fixture.cluster.stop(1).await;
    let (mut supervisor, mut program) = fixture.start(&[]).await;
    program.send("serve").await;
    supervisor.event("check_passed").await;
    let message = supervisor.event("registration_failed").await;
    assert!(message.contains("unavailable"), "{message}");
    fixture.cluster.restart(1).await;
    supervisor.event("registered").await;
    // Once for each status.
    assert!(supervisor.count("registration_failed") <= 2);
    fixture.wait_for_status(InstanceStatus::Ready).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_outlives_the_registry_and_ends_without_it() {
    let mut fixture = Fixture::new().await;
    let (mut supervisor, mut program) = fixture.start_registered(&[]).await;
    fixture.cluster.stop(1).await;
    assert!(!program.messages().await.contains(&"signal TERM".to_owned()));
    supervisor.signal(Signal::TERM);
    program.until("signal TERM").await;
    program.send("exit 0").await;
    assert_eq!(supervisor.wait_for_exit().await, 0);
    // The event `registry_unavailable` can come at any time, so the order is compared without it.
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
    program.send("ill").await;
    supervisor.event("unready").await;
    supervisor.event("status_update_failed").await;
    fixture.cluster.restart(1).await;
    fixture.wait_for_status(InstanceStatus::Starting).await;
    program.send("well").await;
    fixture.wait_for_status(InstanceStatus::Ready).await;
}
