//! Tests the shutdown sequence: drain, stop signal, exit code and deregistration.

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use rustix_libc_wrappers::process::SignalExt;
use tokio::process::Command;
use trimtab_admin::change::{ChangeOptions, Teardown, TeardownTarget};
use trimtab_proto::v1::InstanceStatus;
use trimtab_proto::v1::InstanceStatus as Status;
use trimtab_tests::eventually::eventually;

use crate::caller::{Caller, NAME};
use crate::fixture::{Fixture, SERVICE};
use crate::supervisor::Supervisor;

#[tokio::test(flavor = "multi_thread")]
async fn stop_signal_waits_for_all_callers_to_ack() {
    let fixture = Fixture::new().await;
    let flags = ["--drain-timeout", "10m"];
    let (mut supervisor, mut program) = fixture.start_registered(&flags).await;
    let mut caller = Caller::open(&fixture.cluster).await;
    let ready = caller.until(Some(Status::Ready)).await;
    caller.confirm(ready.revision).await;

    supervisor.signal(Signal::TERM);
    let draining = caller.until(Some(Status::Draining)).await;
    let output = program.messages().await;
    assert!(!output.contains(&"signal TERM".to_owned()), "{output:?}");
    caller.confirm(draining.revision).await;
    program.until("signal TERM").await;
    // The instance stays registered until the process exits, since it may still be serving
    // requests.
    fixture.wait_for_status(InstanceStatus::Draining).await;
    program.send("exit 7").await;
    caller.until(None).await;
    assert_eq!(supervisor.wait_for_exit().await, 7);
    let order = ["draining", "drained", "stopping", "exited", "deregistered"];
    assert_eq!(supervisor.events[3..], order);
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_times_out_and_identifies_lagging_caller() {
    let fixture = Fixture::new().await;
    let flags = ["--drain-timeout", "300ms"];
    let (mut supervisor, mut program) = fixture.start_registered(&flags).await;
    let mut caller = Caller::open(&fixture.cluster).await;
    let ready = caller.until(Some(Status::Ready)).await;
    caller.confirm(ready.revision).await;
    supervisor.signal(Signal::INT);
    let message = supervisor.event("drain_unacknowledged").await;
    assert!(message.contains(NAME), "{message}");
    program.until("signal TERM").await;
    program.send("exit 0").await;
    assert_eq!(supervisor.wait_for_exit().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn program_that_ignores_the_stop_signal_is_killed_with_its_children() {
    let fixture = Fixture::new().await;
    let flags = ["--stop-timeout", "200ms", "--stop-signal", "quit"];
    let (mut supervisor, mut program) = fixture.start_registered(&flags).await;
    let child: i32 = program.request("spawn-child").await.parse().unwrap();
    supervisor.signal(Signal::TERM);
    program.until("signal QUIT").await;
    program.wait_for_death().await;
    assert_eq!(supervisor.wait_for_exit().await, 128 + 9);
    fixture.wait_until_gone().await;
    wait_until_dead(child).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_under_shell_gets_stop_signal_and_grace_period() {
    let mut fixture = Fixture::new().await;
    fixture.launcher = &["sh", "-c", "\"$@\"; true", "sh"];
    let flags = ["--stop-timeout", "10m"];
    let (mut supervisor, mut program) = fixture.start_registered(&flags).await;
    let shell: i32 = program.request("parent").await.parse().unwrap();
    supervisor.signal(Signal::TERM);
    program.until("signal TERM").await;
    let is_reaped = async || test_kill_process(Pid::from_raw(shell).unwrap()).is_err();
    eventually("the shell to exit", is_reaped, |reaped| *reaped).await;
    fixture.wait_for_status(InstanceStatus::Draining).await;
    assert_eq!(program.request("ping").await, "pong");
    program.send("exit 0").await;
    assert_eq!(supervisor.wait_for_exit().await, 128 + 15);
    assert_eq!(supervisor.count("killed"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn crashed_application_is_deregistered_immediately() {
    let fixture = Fixture::new().await;
    let (mut supervisor, mut program) = fixture.start_registered(&[]).await;
    let child: i32 = program.request("spawn-child").await.parse().unwrap();
    let mut caller = Caller::open(&fixture.cluster).await;
    caller.until(Some(Status::Ready)).await;
    kill_process(Pid::from_raw(program.process).unwrap(), Signal::KILL).unwrap();
    // The lease lasts ten minutes, so this removal can't be due to expiry.
    caller.until(None).await;
    assert_eq!(supervisor.wait_for_exit().await, 128 + 9);
    assert_eq!(supervisor.events[3..], ["exited", "deregistered"]);
    wait_until_dead(child).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_code_is_passed_through() {
    let fixture = Fixture::new().await;
    for code in [0, 1, 42, 255] {
        let (mut supervisor, mut program) = fixture.start(&[]).await;
        program.send(&format!("exit {code}")).await;
        assert_eq!(supervisor.wait_for_exit().await, code);
        assert_eq!(supervisor.events, ["started", "exited", "deregistered"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unready_application_is_stopped_without_draining() {
    let fixture = Fixture::new().await;
    let (mut supervisor, mut program) = fixture.start(&[]).await;
    supervisor.signal(Signal::TERM);
    program.until("signal TERM").await;
    program.send("exit 0").await;
    assert_eq!(supervisor.wait_for_exit().await, 0);
    assert_eq!(
        supervisor.events,
        ["started", "stopping", "exited", "deregistered"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn long_drain_delay_raises_the_drain_timeout() {
    let fixture = Fixture::new().await;
    let (mut supervisor, _program) = fixture.start_registered(&["--drain-delay", "30s"]).await;
    supervisor.signal(Signal::TERM);
    let message = supervisor.event("draining").await;
    assert!(message.contains("up to 40.0 s"), "{message}");

    let flags = ["--drain-delay", "30s", "--drain-timeout", "10s"];
    let mut rejected = Supervisor::start(fixture.command(&flags));
    assert_eq!(rejected.wait_for_exit().await, 2);
    assert_eq!(rejected.error_reason.as_deref(), Some("invalid_argument"));
}

#[tokio::test(flavor = "multi_thread")]
async fn other_signals_are_forwarded_to_the_program() {
    let fixture = Fixture::new().await;
    let (supervisor, mut program) = fixture.start_registered(&[]).await;
    let signals = [
        ("HUP", Signal::HUP),
        ("QUIT", Signal::QUIT),
        ("USR1", Signal::USR1),
        ("USR2", Signal::USR2),
        ("WINCH", Signal::WINCH),
        ("TTIN", Signal::TTIN),
        ("ABRT", Signal::ABORT),
        ("40", Signal::from_raw(40).expect("a real-time signal")),
    ];
    for (name, signal) in signals {
        supervisor.signal(signal);
        program.until(&format!("signal {name}")).await;
    }
    assert_eq!(fixture.instances().await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn teardown_drains_and_stops_application() {
    let fixture = Fixture::new().await;
    fixture.cluster.register(1, SERVICE, "v0", "old").await;
    let flags = ["--group", "v2"];
    let (mut supervisor, mut program) = fixture.start_registered(&flags).await;
    let mut teardown = Teardown::new(SERVICE, TeardownTarget::Group("v2".into()));
    teardown.idle_for = Some(std::time::Duration::ZERO);
    let operator = fixture.cluster.operator();
    let options = ChangeOptions::default();
    operator.teardown(&teardown, &options).await.unwrap();
    program.until("signal TERM").await;
    program.send("exit 143").await;
    assert_eq!(
        supervisor.wait_for_exit().await,
        0,
        "a teardown should not trigger a restart"
    );
    let order = ["draining", "drained", "stopping", "exited", "deregistered"];
    assert_eq!(supervisor.events[3..], order);
    assert_eq!(fixture.instances().await.len(), 1, "only v0 should remain");

    // The registry rejects new instances while their group is being torn down.
    fixture.cluster.register(1, SERVICE, "v2", "other").await;
    operator.teardown(&teardown, &options).await.unwrap();
    let flags = ["--group", "v2", "--stop-timeout", "100ms"];
    let mut supervisor = Supervisor::start(fixture.command(&flags));
    assert_eq!(supervisor.wait_for_exit().await, 1);
    assert_eq!(supervisor.error_reason.as_deref(), Some("rejected"));
}

#[tokio::test(flavor = "multi_thread")]
async fn program_does_not_outlive_a_killed_supervisor() {
    let fixture = Fixture::new().await;
    let (supervisor, program) = fixture.start_registered(&["--ttl", "3s"]).await;
    supervisor.signal(Signal::KILL);
    program.wait_for_death().await;
    fixture.wait_until_gone().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn registration_is_exported_in_environment() {
    let fixture = Fixture::new().await;
    let (_supervisor, mut program) = fixture.start(&["--zone", "eu-1a"]).await;
    for (variable, value) in [
        ("TRIMTAB_SERVICE", SERVICE),
        ("TRIMTAB_GROUP", "v1"),
        ("TRIMTAB_INSTANCE_ID", "a"),
        ("TRIMTAB_ADDRESS", &fixture.address),
        ("TRIMTAB_ZONE", "eu-1a"),
        ("TRIMTAB_REGISTER", "false"),
        ("TRIMTAB_SERVES_TLS", "false"),
        ("TRIMTAB_ENDPOINTS", &fixture.cluster.endpoints()),
    ] {
        assert_eq!(program.request(&format!("env {variable}")).await, value);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_id_defaults_to_address() {
    let fixture = Fixture::new().await;
    let mut command: Command = crate::supervisor::trimtab();
    let (variable, value) = fixture.control.environment();
    command
        .args(["run", "--service", SERVICE, "--group", "v1"])
        .args(["--address", &fixture.address, "--output", "json"])
        .args(["--endpoints", &fixture.cluster.endpoints(), "--"])
        .args(crate::test_program::command())
        .env(variable, value);
    let mut supervisor = Supervisor::start(command);
    let mut program = fixture.control.program().await;
    let id = program.request("env TRIMTAB_INSTANCE_ID").await;
    assert_eq!(id, fixture.address);
    program.send("serve").await;
    supervisor.event("registered").await;
    assert_eq!(fixture.instances().await[0].instance().id, id);
}

async fn wait_until_dead(process: i32) {
    let process = Pid::from_raw(process).unwrap();
    let is_dead = || {
        // The process is a zombie until its new parent reaps it.
        let stat = std::fs::read_to_string(format!("/proc/{process}/stat"));
        let zombie = stat.is_ok_and(|stat| stat.contains(") Z "));
        zombie || test_kill_process(process).is_err()
    };
    eventually("the child to exit", async || is_dead(), |dead| *dead).await;
}
