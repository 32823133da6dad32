//! A program runs without a registry, and is registered as soon as the registry is back.

use rustix::process::Signal;
use trimtab_proto::v1::InstanceStatus;

use crate::fixture::Fixture;

#[tokio::test(flavor = "multi_thread")]
async fn a_program_starts_without_a_registry_and_is_registered_when_it_comes() {
    let mut fixture = Fixture::open().await;
    fixture.cluster.stop(1).await;
    let (mut supervisor, mut program) = fixture.start(&[]).await;
    program.tell("serve").await;
    supervisor.event("check_passed").await;
    let message = supervisor.event("registration_failed").await;
    assert!(message.contains("unavailable"), "{message}");
    fixture.cluster.start_again(1).await;
    supervisor.event("registered").await;
    // Once for each status.
    assert!(supervisor.count("registration_failed") <= 2);
    fixture.until_status(InstanceStatus::Ready).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_outlives_the_registry_and_ends_without_it() {
    let mut fixture = Fixture::open().await;
    let (mut supervisor, mut program) = fixture.start_registered(&[]).await;
    fixture.cluster.stop(1).await;
    assert!(!program.said().await.contains(&"signal TERM".to_owned()));
    supervisor.signal(Signal::TERM);
    program.until("signal TERM").await;
    program.tell("exit 0").await;
    assert_eq!(supervisor.ended().await, 0);
    // The event `registry_unavailable` can come at any time, so the order is compared without it.
    supervisor
        .events
        .retain(|event| event != "registry_unavailable");
    let told = ["draining", "drain_incomplete", "stopping", "exited"];
    assert_eq!(supervisor.events[3..7], told);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_change_during_an_outage_is_reported_after_it() {
    let mut fixture = Fixture::open().await;
    let flags = ["--check", "/health", "--failure-threshold", "1"];
    let (mut supervisor, mut program) = fixture.start_registered(&flags).await;
    fixture.cluster.stop(1).await;
    program.tell("ill").await;
    supervisor.event("unready").await;
    supervisor.event("status_update_failed").await;
    fixture.cluster.start_again(1).await;
    fixture.until_status(InstanceStatus::Starting).await;
    program.tell("well").await;
    fixture.until_status(InstanceStatus::Ready).await;
}
