//! The reports of Envoy and grpcio show a faulty instance, and a release that hangs. Those of Envoy
//! also show client errors.

use std::path::Path;

use trimtab_proto::v1::AlarmKind;
use trimtab_tests::eventually::wait_until;

use crate::callers::{Edge, program};
use crate::calls::Calls;
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::stage::Stage;

pub(crate) fn through_envoy(installs: &Installs, directory: &Path) {
    let stage = with_releases(directory);
    let edge = Edge::start(&stage.ground(installs), "edge");
    play(&stage, installs, &edge.http());
}

pub(crate) fn from_grpcio(installs: &Installs, directory: &Path) {
    let stage = with_releases(directory);
    play(&stage, installs, &format!("xds:///{SERVICE}"));
}

pub(crate) fn client_errors_through_envoy(installs: &Installs, directory: &Path) {
    let mut stage = Stage::new(directory);
    let instances: [(&str, &str, &[&str]); 3] = [
        ("v1", "v1-1", &[]),
        ("v2", "v2-1", &["--not-found", "100%"]),
        ("v3", "v3-1", &["--fail", "100%"]),
    ];
    for (group, id, faults) in instances {
        stage.instances.start(&stage.console, group, id, faults);
    }
    stage.console.weights(&[("v1", 40), ("v2", 40), ("v3", 20)]);
    let ground = stage.ground(installs);
    let edge = Edge::start(&ground, "edge");
    let (http, grpc) = (Calls::default(), Calls::default());
    let _http = program::python(&ground, "http", &edge.http(), 100, &http);
    let _grpc = program::python(&ground, "grpc", edge.address(), 100, &grpc);
    for calls in [&http, &grpc] {
        wait_until("calls with each protocol", || calls.newest(200, 0.0));
    }
    let status = wait_until("client errors of v2, and an alarm about it", || {
        let status = stage.console.status()?;
        let group = status.group("v2")?;
        // Each protocol has about half of the calls.
        let is_seen = group.calls >= 100 && group.client_errors * 10 >= group.calls * 9;
        let mut alarms = status.alarms.iter();
        let has_alarm = alarms.any(|alarm| {
            alarm.kind() == AlarmKind::ReleaseFails && alarm.to_string().contains("client errors")
        });
        (is_seen && has_alarm).then_some(status)
    });
    for name in ["v1", "v3"] {
        let group = status.group(name).expect("a group");
        assert!(group.calls > 0 && group.client_errors == 0, "{status:?}");
    }
}

/// v1 is healthy, v2 has a faulty instance, and v3 hangs. v1 and v2 share the calls.
fn with_releases(directory: &Path) -> Stage {
    let mut stage = Stage::new(directory);
    let instances: [(&str, &str, &[&str]); 5] = [
        ("v1", "v1-1", &["--latency", "50ms"]),
        ("v2", "v2-1", &[]),
        ("v2", "v2-2", &["--fail", "100%"]),
        ("v2", "v2-3", &[]),
        ("v3", "v3-1", &["--hang", "100%"]),
    ];
    for (group, id, faults) in instances {
        stage.instances.start(&stage.console, group, id, faults);
    }
    stage.console.weights(&[("v1", 50), ("v2", 50)]);
    // An ejected instance fails too few calls for an alarm.
    let policy = ["policy", SERVICE, "--eject-after", "off"];
    stage.registry.print(&policy);
    stage
}

fn play(stage: &Stage, installs: &Installs, target: &str) {
    let given_up = Calls::default();
    let _caller = program::impatient(&stage.ground(installs), target, &given_up);
    let status = wait_until("an alarm about v2-2, and none about its release", || {
        let status = stage.console.status()?;
        let [alarm] = &status.alarms[..] else {
            return None;
        };
        let drain = format!("trimtab instance drain {SERVICE} v2-2");
        let is_named =
            alarm.kind() == AlarmKind::InstanceFails && alarm.to_string().ends_with(&drain);
        is_named.then_some(status)
    });
    // On a busy machine, the caller gives up some calls to v1 too.
    let errors = status.group("v1").expect("a group").errors;
    assert!(errors <= given_up.since(0.0).len() as u64, "{status:?}");

    stage.console.switch("v3");
    wait_until("an alarm about v3, which fails all calls", || {
        let status = stage.console.status()?;
        let group = status.group("v3")?;
        let has_alarm = status.alarms.iter().any(|alarm| {
            alarm.kind() == AlarmKind::ReleaseFails || alarm.kind() == AlarmKind::CallsFail
        });
        let fails = group.errors >= 10 && group.errors == group.calls;
        (has_alarm && fails && group.latency_estimate.is_some()).then_some(())
    });
}
