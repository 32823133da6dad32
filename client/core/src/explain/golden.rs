//! Golden test for `explain` output.

use std::path::PathBuf;
use std::time::Instant;

use super::*;
use crate::balance::test_support::{FakeConnection, endpoint_set, rng};
use crate::outcome::Outcome;
use crate::view::{GroupState, View};

use ConnectionState::{Connected, Connecting, Disconnected};
use GroupState::{Active, Dark};
use InstanceStatus::{Draining, Ready, Starting, Suspect};

/// An instance, with the state that this process has recorded for it.
struct InstanceFixture {
    instance: Instance,
    state: ConnectionState,
    failures: u32,
    ejected: bool,
    in_flight: u32,
    has_free_stream: bool,
    latency_ms: u64,
}

fn instance_fixture(
    id: &str,
    zone: &str,
    status: InstanceStatus,
    state: ConnectionState,
) -> InstanceFixture {
    let instance = Instance {
        id: id.into(),
        address: format!("{id}.catalog:8080").into(),
        zone: zone.into(),
        capacity: 100,
        metadata: Arc::default(),
        status,
        tls_identity: None,
    };
    InstanceFixture {
        instance,
        state,
        failures: 0,
        ejected: false,
        in_flight: 0,
        has_free_stream: true,
        latency_ms: 0,
    }
}

fn group_fixtures() -> Vec<(Group, Vec<InstanceFixture>)> {
    let group = |name: &str, state, weight| Group {
        name: name.into(),
        state,
        weight,
        instances: Vec::new(),
    };
    let good = |id: &str, zone: &str| instance_fixture(id, zone, Ready, Connected);
    let ejected = |id: &str| InstanceFixture {
        ejected: true,
        failures: 7,
        latency_ms: 350,
        ..good(id, "a")
    };
    let mut large = good("v1-1", "b");
    large.instance.capacity = 250;
    vec![
        (
            group("v1", Active, 8_000),
            vec![
                InstanceFixture {
                    in_flight: 3,
                    latency_ms: 12,
                    ..good("v1-0", "a")
                },
                large,
                good("v1-2", ""),
                ejected("v1-3"),
                instance_fixture("v1-4", "a", Suspect, Connected),
                instance_fixture("v1-5", "a", Ready, Disconnected),
                instance_fixture("v1-6", "a", Draining, Connected),
                instance_fixture("v1-7", "a", Starting, Connected),
                InstanceFixture {
                    in_flight: 800,
                    has_free_stream: false,
                    ..good("v1-8", "a")
                },
                InstanceFixture {
                    failures: 2,
                    ..good("v1-9", "a")
                },
            ],
        ),
        (
            group("v2", Active, 1_000),
            vec![ejected("v2-0"), ejected("v2-1"), good("v2-2", "a")],
        ),
        (
            group("v3", Active, 600),
            vec![
                instance_fixture("v3-0", "a", Suspect, Connected),
                instance_fixture("v3-1", "a", Ready, Connecting),
            ],
        ),
        (
            group("v4", Active, 400),
            vec![instance_fixture("v4-0", "a", Ready, Disconnected)],
        ),
        (group("v5", Dark, 0), vec![good("v5-0", "a")]),
        (group("v6", Dark, 0), Vec::new()),
    ]
}

fn explanation() -> Explanation {
    let fixtures = group_fixtures();
    let now = Instant::now();
    let groups = fixtures.iter().map(|(group, instances)| Group {
        instances: instances
            .iter()
            .map(|fixture| fixture.instance.clone())
            .collect(),
        ..group.clone()
    });
    let view = View {
        revision: 8_812,
        groups: groups.collect(),
        policy: Policy {
            prefer_zone: true,
            ..Policy::default()
        },
        ..View::default()
    };
    let mut endpoint_set = endpoint_set("a", now);
    endpoint_set.apply_view(Arc::new(view), Some(1), now, |address, _| {
        let fixture = fixtures
            .iter()
            .flat_map(|(_, instances)| instances)
            .find(|fixture| fixture.instance.address == *address)
            .unwrap();
        let connection = FakeConnection::new(address, fixture.state);
        let stats = connection.stats();
        (0..fixture.in_flight).for_each(|_| stats.record_request_start());
        if !fixture.has_free_stream {
            stats.set_free_streams(0);
        }
        if fixture.latency_ms > 0 {
            let latency = Duration::from_millis(fixture.latency_ms);
            stats.latency().record(now, latency);
        }
        for _ in 0..fixture.failures {
            stats.outliers.record(Outcome::Failure);
            stats.error_rate.record(now, true);
        }
        if fixture.latency_ms > 0 && fixture.failures == 0 {
            (0..100).for_each(|_| stats.error_rate.record(now, false));
        }
        if fixture.ejected {
            stats.outliers.eject();
        }
        connection
    });
    let picker = endpoint_set.picker(now, &mut rng());
    picker.explain("catalog", now)
}

/// Set `TRIMTAB_BLESS` to update the golden file.
#[test]
fn table_matches_golden_file() {
    let table = format!("{}\n", explanation());
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/explain/golden.txt");
    if std::env::var_os("TRIMTAB_BLESS").is_some() {
        std::fs::write(&path, &table).unwrap();
    }

    let golden = std::fs::read_to_string(&path).unwrap();
    assert_eq!(
        table,
        golden,
        "set TRIMTAB_BLESS=1 to update {}",
        path.display()
    );
}
