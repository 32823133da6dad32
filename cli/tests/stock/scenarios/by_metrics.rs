//! Releases get their verdicts from stock exporters. Their callers use only DNS, or grpcio.

use std::path::Path;
use std::time::Duration;

use trimtab_proto::v1::{CheckAnswer, RolloutState};
use trimtab_tests::address::{PORT, unused_address};
use trimtab_tests::eventually::wait_at_most;
use trimtab_tests::process::{Process, command};

use crate::callers::program;
use crate::installs::Installs;
use crate::registry::TRIMTAB;
use crate::stage::Stage;

const BAKE: Duration = Duration::from_secs(40);
const COUNTER: &str = r#"--counter=orders_total{result="declined"}"#;

/// The fault of v2, which also names the service, and the protocol. Then the check that must stop
/// it, and a part of the name of a figure that must be beyond its limit.
const CASES: [(&str, &str, Option<[&str; 2]>); 10] = [
    ("healthy", "http", None),
    ("healthy-grpc", "grpc", None),
    ("fails", "http", Some(["failures", "failed calls"])),
    ("cpu", "http", Some(["cost", "CPU"])),
    ("fanout", "http", Some(["cost", "outgoing HTTP calls"])),
    ("hidden", "http", Some(["cost", "failed outgoing"])),
    ("files", "http", Some(["growth", "open files"])),
    ("declines", "http", Some(["counters", "orders_total"])),
    ("slow", "grpc", Some(["latency", "mean"])),
    ("rare", "grpc", Some(["failures", "/shop.Shop/Export"])),
];

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let stage = Stage::single(directory);
    let (shop, mut processes) = (installs.shop.join("shop"), Vec::new());
    for (service, protocol, _) in CASES {
        for (group, fault) in [("v1", "none"), ("v2", service)] {
            let host = unused_address().ip();
            let [address, other] = [PORT, PORT + 1].map(|port| format!("{host}:{port}"));
            let mut run = command(TRIMTAB);
            run.args([
                "run",
                "--service",
                service,
                "--group",
                group,
                "--address",
                &address,
            ]);
            run.args([
                "--endpoints",
                &stage.registry.endpoints(),
                "--metrics",
                &format!(":{}/metrics", PORT + 1),
                "--",
            ]);
            run.arg(&shop).args([protocol, &address, &other, fault]);
            processes.push(Process::start(
                &format!("{service}-{group}"),
                run,
                directory,
                |_| {},
            ));
            stage
                .registry
                .print(&["wait", service, group, "--ready", "1"]);
        }
        let bake = format!("--bake={BAKE:?}");
        stage.registry.print(&[
            "rollout",
            "start",
            service,
            "v2",
            "--steps=50%",
            "--step-time=2s",
            &bake,
            COUNTER,
        ]);
    }
    let services = |protocol| {
        Vec::from_iter(
            CASES
                .iter()
                .filter(|case| case.1 == protocol)
                .map(|case| case.0),
        )
    };
    let mut by_dns = command(&shop);
    by_dns
        .args(["call", &stage.registry.dns()[0], &PORT.to_string()])
        .args(services("http"));
    let _by_dns = Process::start("by-dns", by_dns, directory, |_| {});
    let _grpcio = program::shopper(&stage.ground(installs), &services("grpc"));

    for (service, _, expected) in CASES {
        let console = &stage.console;
        let rollout = wait_at_most(3 * BAKE, || {
            let rollout = console
                .runtime
                .block_on(console.operator.describe(service))
                .ok()?
                .rollout?;
            // It would be held after a further minute.
            let is_overdue = expected.is_some() && rollout.step_elapsed() > Some(BAKE);
            (is_overdue || rollout.state() != RolloutState::Progressing).then_some(rollout)
        });
        println!("{}", stage.registry.print(&["rollout", "status", service]));
        let rollout = rollout.expect("a verdict");
        let checks = &rollout.targets[0].analysis.as_ref().expect("checks").checks;
        let check = |name| checks.iter().find(|check| check.name == name).expect(name);
        if let Some([name, part]) = expected {
            assert!(
                matches!(
                    check(name).answer(),
                    CheckAnswer::Waits | CheckAnswer::Rejects
                ),
                "{service}"
            );
            assert!(
                check(name)
                    .figures
                    .iter()
                    .any(|figure| figure.name.contains(part) && figure.canary > figure.limit),
                "{service}"
            );
        } else {
            assert_eq!(rollout.state(), RolloutState::Done);
            for name in [
                "failures", "statuses", "latency", "service", "cost", "growth",
            ] {
                assert_eq!(
                    check(name).answer(),
                    CheckAnswer::Passed,
                    "{service}: {name}"
                );
            }
            assert!(
                check("latency")
                    .message
                    .ends_with("the metrics of the instances")
            );
        }
    }
    let found = stage
        .registry
        .print(&["rollout", "metrics", "healthy", COUNTER]);
    println!("{found}");
    assert!(found.contains("/orders/{id}") && !found.contains("not judged"));
}
