//! Tests that health checks, keepalives and signals keep working while output is blocked.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::time::timeout;
use trimtab_proto::v1::InstanceStatus;
use trimtab_tests::eventually::WAIT_TIMEOUT;

use crate::fixture::{Fixture, SERVICE};
use crate::supervisor::trimtab;

/// Returns the writer and reader of a full socket, on which every write blocks.
fn full_socket() -> (OwnedFd, UnixStream) {
    let (mut writer, reader) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(&[b'\n'; 1_024]).is_ok() {}
    writer.set_nonblocking(false).unwrap();
    (writer.into(), reader)
}

fn terminate(child: &Child) {
    let id = i32::try_from(child.id().unwrap()).unwrap();
    kill_process(Pid::from_raw(id).unwrap(), Signal::TERM).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn run_checks_and_stops_its_program_while_stderr_blocks() {
    let fixture = Fixture::new().await;
    let (stderr, _reader) = full_socket();
    let mut command = fixture.command(&["--check", "/health"]);
    command.stdout(std::process::Stdio::null()).stderr(stderr);
    let mut child = command.spawn().unwrap();
    let mut program = fixture.control.program().await;
    program.send("serve").await;
    fixture.wait_for_status(InstanceStatus::Ready).await;
    program.send("unhealthy").await;
    fixture.wait_for_status(InstanceStatus::Starting).await;
    terminate(&child);
    program.until("signal TERM").await;
    program.send("exit 7").await;
    let status = timeout(WAIT_TIMEOUT, child.wait()).await.unwrap().unwrap();
    assert_eq!(status.code(), Some(7));
    fixture.wait_until_gone().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn register_deregisters_on_sigterm_while_stdout_blocks() {
    let fixture = Fixture::new().await;
    let (stdout, _reader) = full_socket();
    let mut command = trimtab();
    command
        .args([
            "register",
            SERVICE,
            "v1",
            &fixture.address,
            "--check=none",
            "--ttl",
            "10m",
        ])
        .args(["--endpoints", &fixture.cluster.endpoints()])
        .stderr(stdout.try_clone().unwrap())
        .stdout(stdout);
    let mut child = command.spawn().unwrap();
    fixture.wait_for_status(InstanceStatus::Ready).await;
    terminate(&child);
    let status = timeout(WAIT_TIMEOUT, child.wait()).await.unwrap().unwrap();
    assert_eq!(status.code(), Some(0));
    fixture.wait_until_gone().await;
}
