//! Envoy and grpcio report calls to a release that hangs as failed, when their caller gives up.

use std::path::Path;

use trimtab_proto::v1::AlarmKind;
use trimtab_tests::eventually::wait_until;

use crate::callers::reported::Reported;
use crate::callers::{Edge, program};
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::stage::Stage;

pub(crate) fn through_envoy(installs: &Installs, directory: &Path) {
    let stage = with_release_that_hangs(directory);
    let edge = Edge::start(&stage.ground(installs), "edge");
    play(&stage, installs, &edge.http());
}

pub(crate) fn from_grpcio(installs: &Installs, directory: &Path) {
    let stage = with_release_that_hangs(directory);
    play(&stage, installs, &format!("xds:///{SERVICE}"));
}

/// No call is ever answered. So no measured latency decides whether a wait is unusual.
fn with_release_that_hangs(directory: &Path) -> Stage {
    let mut stage = Stage::single(directory);
    let hangs = ["--hang", "100%"];
    stage.instances.start(&stage.console, "v1", "v1-1", &hangs);
    stage
}

fn play(stage: &Stage, installs: &Installs, target: &str) {
    let _caller = program::impatient(&stage.ground(installs), target);
    let reported = Reported::new(stage, SERVICE);
    let totals = wait_until("reports of calls that have ended, and of open ones", || {
        Some(reported.totals("v1"))
            .filter(|totals| totals.requests >= 10 && totals.in_flight_millis > 0)
    });
    assert_eq!(totals.errors, totals.requests, "{totals:?}");
    wait_until("an alarm, and an estimate of the latency", || {
        let status = stage.console.status()?;
        let mut kinds = status.alarms.iter().map(|alarm| alarm.kind());
        let has_alarm = kinds.any(|kind| kind == AlarmKind::HighErrorRate);
        status.group("v1")?.latency_estimate.filter(|_| has_alarm)
    });
}
