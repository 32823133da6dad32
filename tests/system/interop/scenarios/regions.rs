//! Tests cross-region failover as described in docs/guides/multi-region.md.

use std::path::Path;
use std::time::Duration;

use trimtab_proto::v1::{AlarmKind, RolloutState};
use trimtab_tests::eventually::{wait_at_most, wait_until};
use trimtab_tests::process::Process;

use crate::TRIMTAB;
use crate::callers::Kind;
use crate::fixture::{Fixture, harness};
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::requests::now;

/// Instances per release, above the minimum of three for mass-expiry protection.
const SIZE: usize = 6;

/// Limits instances to one request at a time, so that no single instance can handle all traffic.
const LIMITED: [&str; 3] = ["--serial", "--latency", "3ms"];

/// The guide's recommended setting for linked registries.
const SHORT_HOLD: [&str; 1] = ["--mass-expiry-hold=5s"];

const CALLERS: [Kind; 4] = [Kind::Crate, Kind::Envoy, Kind::GrpcGo, Kind::Dns];

/// Worst-case failover time with default settings, plus a margin.
const FAILOVER_LIMIT: Duration = Duration::from_secs(150);

/// Two regions, with a link that imports `west`'s instances into `east`.
struct Regions {
    east: Fixture,
    west: Fixture,
}

impl Regions {
    /// Starts release v1 in east and w1 in west.
    fn start(directory: &Path, flags: &[&str]) -> Self {
        let region = |name: &str, group| {
            let directory = directory.join(name);
            std::fs::create_dir_all(&directory).expect("a directory");
            let registry = harness(1, &directory).flags(flags).spawn(TRIMTAB);
            let mut fixture = Fixture::with(registry, &directory);
            add_release(&mut fixture, group);
            fixture
        };

        let regions = Self {
            east: region("east", "v1"),
            west: region("west", "w1"),
        };
        regions
            .east
            .registry
            .stdout(&["source", "allow", SERVICE, "link.west"]);
        regions
            .east
            .registry
            .stdout(&["policy", SERVICE, "--fallback", "standby"]);
        regions
    }

    /// Starts the link, and waits until it has imported a whole release.
    fn link(&self) -> Process {
        let from = self.west.registry.endpoints();
        let link = self
            .east
            .registry
            .start_command(&["link", "west", "--from", &from]);
        wait_until("the imported instances", || {
            (self.east.admin.status()?.instances.len() == 2 * SIZE).then_some(())
        });
        link
    }

    fn has_alarm(&self, kind: AlarmKind) -> bool {
        let status = wait_until("the status", || self.east.admin.status());
        status.alarms.iter().any(|alarm| alarm.kind() == kind)
    }

    /// Waits until `release` is serving every caller in east without errors. Prints each caller's
    /// failover time and last error time, relative to `since`.
    fn until_served_by(&self, release: &str, since: f64) {
        for caller in &self.east.callers {
            let served = wait_at_most(FAILOVER_LIMIT, || {
                let newest = caller.requests.newest(50, since)?;
                newest
                    .iter()
                    .all(|call| call.is_to(release) && call.error.is_none())
                    .then_some(())
            });
            assert!(served.is_some(), "{} does not call {release}", caller.kind);
        }

        for caller in &self.east.callers {
            let failed = caller.requests.failures_since(since);
            let last = failed
                .iter()
                .map(|call| call.started_at - since)
                .fold(0.0, f64::max);

            // The last error isn't enough to time the failover: a caller whose requests are all
            // hung stops sending new ones.
            let first = caller
                .requests
                .since(since)
                .iter()
                .filter(|call| call.is_to(release))
                .map(|call| call.started_at - since)
                .fold(f64::INFINITY, f64::min);
            println!(
                "  {} reached {release} after {first:.1} s. {} errors, the last after {last:.1} s",
                caller.kind,
                failed.len()
            );
        }
    }

    fn assert_no_failure_since(&self, since: f64) {
        for caller in &self.east.callers {
            let failed = caller.requests.failures_since(since);
            assert!(failed.is_empty(), "{}: {:?}", caller.kind, failed[0]);
        }
    }
}

fn ids(group: &str) -> impl Iterator<Item = String> {
    (0..SIZE).map(move |number| format!("{group}-{number}"))
}

fn add_release(fixture: &mut Fixture, group: &str) {
    for id in ids(group) {
        fixture
            .instances
            .start(&fixture.admin, group, &id, &LIMITED);
    }
}

pub(crate) fn outage(installs: &Installs, directory: &Path) {
    let mut regions = Regions::start(directory, &SHORT_HOLD);
    add_release(&mut regions.west, "w2");
    regions.west.admin.switch("w2");

    // Before the outage, an alarm warns if failover isn't available.
    assert!(regions.has_alarm(AlarmKind::FailoverUnavailable));
    let _link = regions.link();
    assert!(!regions.has_alarm(AlarmKind::FailoverUnavailable));
    regions.east.call(&CALLERS, installs);

    // Start the outage by killing every instance in east.
    let killed = now();
    ids("v1").for_each(|id| regions.east.instances.kill(&id));
    regions.until_served_by("w2", killed);
    assert!(regions.has_alarm(AlarmKind::FailedOver));

    // Kill west's active release too, so that its standby group takes over.
    let killed = now();
    ids("w2").for_each(|id| regions.west.instances.kill(&id));
    regions.until_served_by("w1", killed);

    // Deploy a bad fix. With no control to compare against, the rollout must not send it traffic.
    let calm = now();
    let east = &mut regions.east;
    east.instances
        .start(&east.admin, "v2", "bad", &["--fail", "100%"]);
    east.registry
        .stdout(&["rollout", "start", SERVICE, "v2", "--no-wait"]);
    let rollout = east.admin.status().and_then(|status| status.rollout);
    assert_eq!(rollout.expect("a rollout").state(), RolloutState::Starting);
    east.registry.stdout(&["rollback", SERVICE, "v2"]);

    // Fail back to a new group, which stays dark until all its instances are up and we switch.
    add_release(east, "v3");
    regions.until_served_by("w1", calm);
    regions.east.admin.switch("v3");
    regions.until_served_by("v3", calm);
    regions.assert_no_failure_since(calm);
}

/// Tests that draining east's instances one by one fails over without errors.
pub(crate) fn planned(installs: &Installs, directory: &Path) {
    let mut regions = Regions::start(directory, &[]);
    let _link = regions.link();
    // Use an unthrottled instance, since the last throttled ones would be overloaded.
    regions.east.add("v1", "unlimited");
    ids("v1").for_each(|id| regions.east.instances.stop(&id));
    regions.east.call(&CALLERS, installs);

    let started_at = now();
    regions.east.instances.stop("unlimited");
    regions.until_served_by("w1", started_at);

    let returned = now();
    regions.east.add("v1", "unlimited");
    regions.until_served_by("v1", returned);
    regions.assert_no_failure_since(started_at);
}

/// Prints the failover times listed in the guide.
pub(crate) fn measure(installs: &Installs, directory: &Path) {
    for (settings, flags) in [("default", &[][..]), ("advised", &SHORT_HOLD)] {
        for fault in ["killed", "frozen"] {
            println!("{fault} instances, with the {settings} settings");
            let mut regions = Regions::start(&directory.join(format!("{settings}-{fault}")), flags);
            let _link = regions.link();
            regions.east.call(&CALLERS, installs);
            regions
                .east
                .call(&[Kind::Grpcio, Kind::GrpcioWithKeepalive], installs);

            let started_at = now();
            for id in ids("v1") {
                match fault {
                    "killed" => regions.east.instances.kill(&id),
                    _ => regions.east.instances.freeze(&id),
                }
            }
            regions.until_served_by("w1", started_at);
        }
    }
}
