//! Tests rollouts driven by instance metrics scraped from standard exporters.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;
use trimtab_proto::v1::{RolloutState, SignalVerdict};
use trimtab_tests::address::{PORT, unused_address};
use trimtab_tests::process::{Process, command};

use super::verdicts::{assert_rolled_back, roll_out};
use crate::TRIMTAB;
use crate::callers::probe::{Probe, Request, Setup};
use crate::callers::reported::assert_eventually_eq;
use crate::callers::{Kind, plain};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;

const FROM_METRICS: &str = "Based on instance metrics";

/// DNS callers don't send load reports, so the rollout relies entirely on instance metrics.
pub(crate) fn with_dns_callers(installs: &Installs, directory: &Path) {
    let fixture = Fixture::single(directory);
    let (_v1, address) = start_shop(&fixture, installs, "v1", ["http", "works"]);
    let _v2 = start_shop(&fixture, installs, "v2", ["http", "fails"]);

    let request = "GET /orders/7 HTTP/1.1\r\nhost: shop\r\n\r\n";
    for _ in 0..30 {
        assert_eq!(plain::send(&address, request).status, 200);
    }
    let counts = [
        ("served requests", "30"),
        ("routes", "1"),
        ("outgoing HTTP requests", "60"),
    ];
    assert_found(&fixture, counts);
    // Ignore the exit code: `check` fails because the service has no callers yet.
    let screen = fixture
        .registry
        .run(&["check", SERVICE, "--instance", "v1"])
        .stdout;
    assert!(
        screen.contains("/orders/{id}") && !screen.contains("not found"),
        "{screen}"
    );

    let mut caller = command(installs.shop.join("shop"));
    caller.args([
        "call",
        fixture.registry.port(1, "dns"),
        &PORT.to_string(),
        SERVICE,
    ]);
    let _caller = Process::start("by-dns", caller, directory, |_| {});
    let reason = assert_rolled_back(&fixture);
    assert!(reason.ends_with(FROM_METRICS), "{reason}");
}

/// gRPC clients report request and error counts, and instance metrics supply the latency.
pub(crate) fn healthy_with_grpcio(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    let _shops = ["v1", "v2"].map(|group| start_shop(&fixture, installs, group, ["grpc", "works"]));

    let probe = Probe::start(Kind::Grpcio, &fixture.test_env(installs), &Setup::default());
    probe.requests(30, &Request::default());
    assert_found(&fixture, [("served requests", "30"), ("routes", "1")]);
    drop(probe);

    fixture.call(&[Kind::Grpcio], installs);
    let rollout = roll_out(&fixture, "10s");
    assert_eq!(rollout.state(), RolloutState::Completed, "{rollout:?}");
    let signals = &rollout.targets[0]
        .analysis
        .as_ref()
        .expect("signals")
        .signals;
    let signal = |name| {
        signals
            .iter()
            .find(|signal| signal.name == name)
            .expect(name)
    };
    for name in ["traffic", "error-rate", "success-rate"] {
        assert_eq!(signal(name).verdict(), SignalVerdict::Pass, "{signals:?}");
    }
    // The plan ignores latency, which depends on machine load, but it should still be measured.
    let latency = signal("latency");
    let mean = latency.metrics.iter().find(|metric| metric.name == "mean");
    assert!(mean.is_some_and(|mean| mean.canary() > 0.0), "{latency:?}");
}

/// Starts `shop.go` as the group's only instance, with the group name as its ID. Returns the
/// process and its address.
fn start_shop(
    fixture: &Fixture,
    installs: &Installs,
    group: &str,
    [protocol, behavior]: [&str; 2],
) -> (Process, String) {
    let host = unused_address().ip();
    let [address, other] = [PORT, PORT + 1].map(|port| format!("{host}:{port}"));
    let mut run = command(TRIMTAB);
    run.args(["run", "--service", SERVICE, "--group", group, "--id", group]);
    run.args(["--address", &address]);
    run.args(["--metrics", &format!(":{}/metrics", PORT + 1)]);
    run.args(["--endpoints", &fixture.registry.endpoints(), "--"]);
    run.arg(installs.shop.join("shop"));
    run.args([protocol, &address, &other, behavior]);
    let process = Process::start(group, run, fixture.test_env(installs).directory, |_| {});
    let wait = ["wait", SERVICE, group, "--timeout=1m"];
    fixture.registry.stdout(&wait);
    (process, address)
}

/// Asserts the metric values that `trimtab check` reports for v1. Retries, because exporters count
/// a request slightly after responding to it.
#[track_caller]
fn assert_found<const N: usize>(fixture: &Fixture, expected: [(&str, &str); N]) {
    let expected = BTreeMap::from(expected.map(|(name, value)| (name, Value::from(value))));
    assert_eventually_eq("the metrics of v1", &expected, || {
        let check = [
            "check",
            SERVICE,
            "--instance",
            "v1",
            "--output=json",
            "--timeout=1m",
        ];
        let printed = fixture.registry.run(&check).stdout;
        let response: Value = serde_json::from_str(&printed).expect("JSON");
        let metrics = response["metrics"]["metrics"].as_array().expect("metrics");
        let found = |name| metrics.iter().find(|metric| metric["name"] == name);
        let names = expected.keys().copied();
        names
            .filter_map(|name| Some((name, found(name)?["found"].clone())))
            .collect()
    });
}
