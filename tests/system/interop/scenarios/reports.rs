//! Tests that third-party clients report each request exactly once, attributed to the right release
//! and instance.

use std::path::Path;

use crate::callers::Kind;
use crate::callers::probe::{Probe, Request, Setup};
use crate::callers::reported::{LoadReports, assert_eventually_eq};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;

/// The client crate's load reports are tested elsewhere.
const XDS_CLIENTS: [Kind; 3] = [Kind::Grpcio, Kind::GrpcJs, Kind::Envoy];

const INSTANCES: [(&str, &str, &[&str]); 4] = [
    ("v1", "healthy", &[]),
    ("v2", "good", &[]),
    ("v2", "faulty", &["--fail", "100%"]),
    ("v3", "not-found", &["--not-found", "100%"]),
];
const GROUPS: [&str; 3] = ["v1", "v2", "v3"];

#[derive(Debug, Default, PartialEq)]
struct Counts {
    requests: u64,
    errors: u64,
    client_errors: u64,
}

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    for (group, id, faults) in INSTANCES {
        fixture.instances.start(&fixture.admin, group, id, faults);
    }
    fixture.admin.weights(&[("v1", 25), ("v2", 50), ("v3", 25)]);
    // Disable ejection so that the faulty instance keeps receiving traffic.
    let policy = ["policy", SERVICE, "--eject-after", "off"];
    fixture.registry.stdout(&policy);

    let reported = LoadReports::new(&fixture, SERVICE);
    let mut expected: [Counts; 3] = Default::default();
    for kind in XDS_CLIENTS {
        let probe = Probe::start(kind, &fixture.test_env(installs), &Setup::default());
        // Callers pick at random, so keep going until every instance has served 10 requests.
        let mut answered = [0; INSTANCES.len()];
        while answered.iter().any(|requests| *requests < 10) {
            let call = probe.call(&Request::default());
            let mut ids = INSTANCES.iter().map(|(_, id, _)| *id);
            let index = ids.position(|id| call.instance.as_deref() == Some(id));
            answered[index.unwrap_or_else(|| panic!("{kind}: {call:?}"))] += 1;
            assert!(answered.iter().sum::<u64>() < 5_000, "{kind}: {answered:?}");
        }

        let [healthy, good, faulty, not_found] = answered;
        let [v1, v2, v3] = &mut expected;
        v1.requests += healthy;
        v2.requests += good + faulty;
        v2.errors += faulty;
        v3.requests += not_found;
        // gRPC clients report any non-OK status as an error.
        if kind == Kind::Envoy {
            v3.client_errors += not_found;
        } else {
            v3.errors += not_found;
        }
        assert_eventually_eq(&format!("the releases, after {kind}"), &expected, || {
            let totals = GROUPS.map(|group| reported.totals(group));
            totals.map(|totals| Counts {
                requests: totals.requests,
                errors: totals.errors,
                client_errors: totals.client_errors,
            })
        });
        let what = format!("v2's per-instance errors, after {kind}");
        assert_eventually_eq(&what, &[0, expected[1].errors], || {
            ["good", "faulty"].map(|id| reported.errors_of("v2", id))
        });
    }
}
