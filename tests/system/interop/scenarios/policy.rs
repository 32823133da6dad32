//! Tests each client's support for the load balancing policy settings.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use trimtab_tests::eventually::wait_until;

use crate::binomial_test::is_plausible;
use crate::callers::Kind;
use crate::callers::probe::{Probe, Request, Setup};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::requests::Call;
use crate::table::{self, Cell};

/// Sample size for measuring a traffic split.
const REQUESTS: usize = 300;

/// Failures needed to eject an instance under the default policy.
const EJECT_AFTER: usize = 5;

/// gRPC clients need one full one-second interval of errors, so ejection can take two seconds.
const EJECTION_TIMEOUT: Duration = Duration::from_millis(2_500);

pub(crate) fn ejection(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    for id in ["v1-1", "v1-2", "v1-3"] {
        fixture.add("v1", id);
    }
    let probes = Probe::start_each(
        &Kind::CLIENTS,
        &fixture.test_env(installs),
        &Setup::default(),
    );
    for probe in &probes {
        until_called(probe, "v1-3");
    }
    fixture.instances.set_faults("v1-3", "--fail 100%");
    table::row("1 of 3 instances fails every request", &probes, |probe| {
        if probe.kind == Kind::GrpcJava {
            let mut unsupported = fixture
                .admin
                .status()
                .expect("a status")
                .unsupported
                .into_iter();
            assert!(
                unsupported
                    .any(|found| found.setting == "eject-after" && found.kind.contains("Java"))
            );
            return Cell::unsupported("[no ejection](../start/java.md#no-ejection)");
        }
        wait_until("a failed request", || probe.call(&Request::default()).error);
        let started = Instant::now();

        // A run of successes alone doesn't prove an ejection, because least-loaded balancing also
        // avoids an instance for a while after a slow response.
        let mut failures = 1;
        let seconds = wait_until("the ejection", || {
            let seconds = started.elapsed().as_secs_f64();
            let new_failures = count(probe, 30, has_failed);
            failures += new_failures;
            (failures >= EJECT_AFTER && new_failures == 0).then_some(seconds)
        });

        let failed = count(probe, REQUESTS, has_failed);
        Cell::new(format!("ejected after {seconds:.1} s"), failed == 0)
    });

    fixture.instances.set_faults("v1-3", "");
    for (group, id) in [("v2", "v2-1"), ("v2", "v2-2"), ("v3", "v3-1")] {
        (fixture.instances).start(&fixture.admin, group, id, &["--fail", "100%"]);
    }
    fixture.admin.weights(&[("v1", 50), ("v2", 25), ("v3", 25)]);
    let what = "traffic to failing releases weighted 50% in total";
    table::row(what, &probes, |probe| {
        let started = Instant::now();
        while started.elapsed() < EJECTION_TIMEOUT {
            probe.call(&Request::default());
        }
        share(count(probe, REQUESTS, has_failed), 0.5)
    });
}

pub(crate) fn balancing(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    for (id, zone) in [("a-1", "a"), ("a-2", "a"), ("b-1", "b"), ("b-2", "b")] {
        (fixture.instances).start(&fixture.admin, "v1", id, &["--zone", zone]);
    }
    let setup = Setup {
        zone: "a",
        ..Setup::default()
    };
    let probes = Probe::start_each(&Kind::CLIENTS, &fixture.test_env(installs), &setup);
    for probe in &probes {
        until_called(probe, "b-1");
    }
    hashing(&fixture, &probes);
    changes_lose_no_request(&fixture, &probes);

    // grpc-go only compares load within a zone, so put the slow instance in an existing one.
    let slow = ["--latency", "300ms", "--zone", "b"];
    fixture.instances.start(&fixture.admin, "v1", "slow", &slow);
    let status = fixture.admin.status().expect("a status");
    table::row(
        "least-loaded: traffic to 1 slow instance out of 5",
        &probes,
        |probe| {
            let name = match probe.kind {
                Kind::Grpcio => "Python",
                Kind::GrpcJs => "Node",
                Kind::GrpcJava => "Java",
                _ => {
                    until_called(probe, "slow");
                    let requests = probe.concurrent_requests(REQUESTS, 8, &Request::default());
                    let slow = requests.iter().filter(|call| is_by(call, "slow")).count();
                    return Cell::new(percent(slow), slow < REQUESTS / 7);
                }
            };
            let mut unsupported = status.unsupported.iter();
            assert!(
                unsupported.any(|found| found.setting == "balancing" && found.kind.contains(name))
            );
            Cell::unsupported("uses round robin")
        },
    );

    // Even out the zones, or the smaller one would spill traffic to the other.
    (fixture.instances).start(&fixture.admin, "v1", "a-3", &["--zone", "a"]);
    set(&fixture, "--prefer-zone on --balancing round-robin");
    zones(&probes);
}

pub(crate) fn slow_start(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "v1-1");
    let probes = Probe::start_each(
        &Kind::CLIENTS,
        &fixture.test_env(installs),
        &Setup::default(),
    );
    for probe in &probes {
        until_called(probe, "v1-1");
    }

    set(&fixture, "--slow-start 1h --balancing round-robin");
    fixture.add("v1", "v1-2");
    let what = "slow start: initial traffic to a second instance";
    table::row(what, &probes, |probe| {
        until_called(probe, "v1-2");
        share(
            count(probe, REQUESTS, |call| is_by(call, "v1-2")),
            1.0 / 11.0,
        )
    });
}

fn zones(probes: &[Probe]) {
    table::row(
        "prefer-zone: requests kept in the caller's zone",
        probes,
        |probe| {
            let is_local = |call: &Call| ["a-1", "a-2", "a-3"].iter().any(|id| is_by(call, id));
            // Clients may ack a change slightly before applying it.
            wait_until("same-zone requests", || {
                (count(probe, 5, is_local) == 5).then_some(())
            });
            let local = count(probe, 20, is_local);
            Cell::new(format!("{local} of 20"), local == 20)
        },
    );
}

fn hashing(fixture: &Fixture, probes: &[Probe]) {
    set(fixture, "--balancing consistent-hash");
    table::row(
        "consistent-hash: keys that stay on one instance",
        probes,
        |probe| {
            let instances = |key: usize| -> BTreeSet<Option<String>> {
                let names = ["trimtab-key", "test-sticky-key"];
                let request = Request {
                    headers: Vec::from(names.map(|name| (name.into(), format!("user-{key}")))),
                    ..Request::default()
                };
                let requests = probe.requests(3, &request).into_iter();
                requests.map(|call| call.instance).collect()
            };
            until_called(probe, "b-1");
            let keys: Vec<_> = (0..12).map(instances).collect();
            let kept = keys.iter().filter(|instances| instances.len() == 1).count();
            let used: BTreeSet<_> = keys.iter().flatten().collect();
            let passed = kept == keys.len() && used.len() > 1 && !used.contains(&None);
            Cell::new(format!("{kept} of {} keys", keys.len()), passed)
        },
    );
}

/// Cycles through policies under load, finishing with the defaults.
fn changes_lose_no_request(fixture: &Fixture, probes: &[Probe]) {
    let changes = [
        "--balancing round-robin",
        "--eject-after off --prefer-zone on",
        "--balancing consistent-hash",
        "--defaults",
    ];
    thread::scope(|scope| {
        let row = |is_over: &(dyn Fn() -> bool + Sync)| {
            table::row("errors during 4 policy changes", probes, |probe| {
                let (mut failed, mut all) = (0, 0);
                while all == 0 || !is_over() {
                    failed += count(probe, 20, has_failed);
                    all += 20;
                }
                Cell::new(format!("{failed} of {all}"), failed == 0)
            });
        };
        let registry = &fixture.registry;
        let changing = scope.spawn(move || {
            for flags in changes {
                registry.stdout(&arguments(flags));
            }
        });
        row(&|| changing.is_finished());
    });
}

/// Changes the policy and waits for acks.
fn set(fixture: &Fixture, flags: &str) {
    fixture.registry.stdout(&arguments(flags));
}

fn arguments(flags: &str) -> Vec<&str> {
    let command = ["policy", SERVICE, "--wait"].into_iter();
    command.chain(flags.split(' ')).collect()
}

fn until_called(probe: &Probe, instance: &str) {
    wait_until(&format!("{} to call {instance}", probe.kind), || {
        (count(probe, 4, |call| is_by(call, instance)) > 0).then_some(())
    });
}

/// Sends requests and counts the matching results.
fn count(probe: &Probe, requests: usize, matches: impl Fn(&Call) -> bool) -> usize {
    let requests = probe.requests(requests, &Request::default());
    requests.iter().filter(|call| matches(call)).count()
}

fn share(hits: usize, expected: f64) -> Cell {
    let passed = is_plausible(hits as u64, REQUESTS as u64, expected);
    Cell::new(percent(hits), passed)
}

fn percent(hits: usize) -> String {
    format!("{}%", hits * 100 / REQUESTS)
}

fn has_failed(call: &Call) -> bool {
    call.error.is_some()
}

fn is_by(call: &Call, instance: &str) -> bool {
    call.instance.as_deref() == Some(instance)
}
