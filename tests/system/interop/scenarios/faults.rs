//! Tests that Envoy and grpcio report errors when requests to a hung release time out.

use std::path::Path;

use trimtab_proto::v1::AlarmKind;
use trimtab_tests::eventually::wait_until;

use crate::callers::reported::LoadReports;
use crate::callers::{Edge, program};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;

pub(crate) fn through_envoy(installs: &Installs, directory: &Path) {
    let fixture = with_hanging_release(directory);
    let edge = Edge::start(&fixture.test_env(installs), "edge");
    run(&fixture, installs, &edge.http());
}

pub(crate) fn from_grpcio(installs: &Installs, directory: &Path) {
    let fixture = with_hanging_release(directory);
    run(&fixture, installs, &format!("xds:///{SERVICE}"));
}

/// Starts a release that never responds, so there's no typical latency to compare waits against.
fn with_hanging_release(directory: &Path) -> Fixture {
    let mut fixture = Fixture::single(directory);
    let hangs = ["--hang", "100%"];
    fixture
        .instances
        .start(&fixture.admin, "v1", "v1-1", &hangs);
    fixture
}

fn run(fixture: &Fixture, installs: &Installs, target: &str) {
    let _caller = program::impatient(&fixture.test_env(installs), target);
    let reported = LoadReports::new(fixture, SERVICE);
    let totals = wait_until("reports of completed and in-flight requests", || {
        Some(reported.totals("v1"))
            .filter(|totals| totals.requests >= 10 && totals.in_flight_millis > 0)
    });
    assert_eq!(totals.errors, totals.requests, "{totals:?}");
    wait_until("an alarm and a latency estimate", || {
        let status = fixture.admin.status()?;
        let mut kinds = status.alarms.iter().map(|alarm| alarm.kind());
        let has_alarm = kinds.any(|kind| kind == AlarmKind::HighErrorRate);
        status.group("v1")?.latency_estimate.filter(|_| has_alarm)
    });
}
