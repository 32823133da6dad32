//! Tests HTTPS health checks and certificate monitoring for applications that serve TLS.

use std::time::{Duration, SystemTime};

use rustix::process::{Pid, Signal, kill_process};
use trimtab_proto::v1::InstanceStatus;
use trimtab_tests::certificates::Certificates;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;

use crate::fixture::Fixture;
use crate::supervisor::{Supervisor, trimtab};
use crate::test_program::TestProgram;

const ROLE: &str = "service/catalog";
const HOUR: Duration = Duration::from_secs(3_600);

/// Starts `trimtab run --serves-tls` with a valid service certificate.
async fn start(flags: &[&str]) -> (Fixture, Supervisor, TestProgram) {
    let fixture = Fixture::with_cluster(Cluster::start_secure(1).await).await;
    let directory = fixture.cluster.certificates().dir_for(ROLE);
    let tls = ["--serves-tls", "--tls", directory.to_str().unwrap()];
    let (supervisor, program) = fixture.start(&[&tls, flags].concat()).await;
    (fixture, supervisor, program)
}

/// Returns the combined stdout and stderr of `trimtab cluster status`.
async fn cluster_status(cluster: &Cluster) -> String {
    let mut command = trimtab();
    command.args(["cluster", "status", "--endpoints", &cluster.endpoints()]);
    command
        .arg("--tls")
        .arg(cluster.certificates().dir_for("reader"));
    let done = command.output().await.unwrap();
    String::from_utf8([done.stdout, done.stderr].concat()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn alarm_lasts_until_the_program_serves_the_new_certificate() {
    let (fixture, mut supervisor, mut program) = start(&[]).await;
    let certificates = fixture.cluster.certificates();
    // Give the application an older certificate, as if it hadn't reloaded after a renewal.
    let loaded = tempfile::tempdir().unwrap();
    let loaded = loaded.path();
    certificates.issue(ROLE, SystemTime::now() - 9 * HOUR, 10 * HOUR, loaded);
    program
        .send(&format!("serve-tls {}", loaded.display()))
        .await;
    fixture.wait_for_status(InstanceStatus::Ready).await;
    let status = async || cluster_status(&fixture.cluster).await;
    let alarm = "instance catalog/a serves a certificate that expires";
    eventually("the alarm", &status, |text| text.contains(alarm)).await;
    supervisor.event("certificate_expiring").await;

    certificates.issue(ROLE, SystemTime::now(), 10 * HOUR, loaded);
    supervisor.event("certificate_renewed").await;
    eventually("no alarm", &status, |text| !text.contains(alarm)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_serving_wrong_certificate_becomes_unready() {
    let (fixture, mut supervisor, mut program) = start(&[]).await;
    let certificates = fixture.cluster.certificates();
    let loaded = tempfile::tempdir().unwrap();
    let loaded = loaded.path();
    certificates.issue(ROLE, SystemTime::now(), HOUR, loaded);
    program
        .send(&format!("serve-tls {}", loaded.display()))
        .await;
    supervisor.event("registered").await;
    certificates.issue("service/billing", SystemTime::now(), HOUR, loaded);
    fixture.wait_for_status(InstanceStatus::Starting).await;
    let message = supervisor.event("unready").await;
    assert!(message.contains("service/billing"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_https_server_becomes_unready() {
    let (fixture, mut supervisor, mut program) = start(&["--check", "/health"]).await;
    let directory = fixture.cluster.certificates().dir_for(ROLE);
    program
        .send(&format!("serve-tls {}", directory.display()))
        .await;
    program.until("requested").await;
    supervisor.event("registered").await;
    let process = Pid::from_raw(program.process).unwrap();
    kill_process(process, Signal::STOP).unwrap();
    fixture.wait_for_status(InstanceStatus::Starting).await;
    kill_process(process, Signal::CONT).unwrap();
    fixture.wait_for_status(InstanceStatus::Ready).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn https_check_without_serves_tls_accepts_any_certificate() {
    let fixture = Fixture::new().await;
    let check = format!("https://{}/health", fixture.address);
    let (mut supervisor, mut program) = fixture.start(&["--check", &check]).await;
    let certificates = Certificates::default();
    let directory = certificates.dir_for(ROLE);
    program
        .send(&format!("serve-tls {}", directory.display()))
        .await;
    supervisor.event("registered").await;
    program.send("unhealthy").await;
    let message = supervisor.event("unready").await;
    assert!(message.contains("returned 503"), "{message}");
}
