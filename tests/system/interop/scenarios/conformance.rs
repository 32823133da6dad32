//! Sends traffic from every client to one service while its releases, instances and replicas
//! change. Each check adds a row to the conformance table.

use std::collections::HashMap;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use trimtab_admin::change::Adjustment;
use trimtab_tests::eventually::wait_until;

use crate::binomial_test::{ALPHA, is_plausible};
use crate::callers::{Caller, Kind};
use crate::fixture::{Fixture, soon};
use crate::installs::Installs;
use crate::requests::{Call, now};
use crate::table::{self, Cell};

/// Number of rounds in the switch and release churn checks.
const ITERATIONS: usize = 20;

/// How long the quorum loss and the full registry outage each last.
const OUTAGE_DURATION: Duration = Duration::from_secs(2);

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::replicated(directory);
    for (group, id) in [
        ("v1", "v1-1"),
        ("v1", "v1-2"),
        ("v2", "v2-1"),
        ("v2", "v2-2"),
    ] {
        fixture.add(group, id);
    }
    fixture.call(&Kind::ALL, installs);
    shares(&fixture);
    // With a DNS caller running, every drain would have to wait out the 5-second TTL.
    fixture.stop_callers(Kind::Dns);
    switches(&fixture);
    release_churn(&mut fixture);
    fixture.call(&[Kind::Dns], installs);
    capacity(&mut fixture);
    draining(&fixture);
    release_outage(&mut fixture);
    replica_outage(&mut fixture);
}

/// Shifts 1%, 5%, 50% and then 100% of traffic to v2.
fn shares(fixture: &Fixture) {
    for percent in [1, 5, 50, 100] {
        fixture
            .admin
            .weights(&[("v1", 100 - percent), ("v2", percent)]);
        let since = soon();
        let share = f64::from(percent) / 100.0;
        let what = &format!("traffic to a release weighted {percent}%");
        table::row(what, &fixture.callers, |caller| {
            let requests = wait_for_sample(caller, since, share);
            share_cell(&requests, share, |call| call.is_to("v2"))
        });
    }
}

/// Switches back and forth between v1 and v2 as fast as the callers converge.
fn switches(fixture: &Fixture) {
    let started_at = now();
    let mut latest: HashMap<Kind, f64> = HashMap::new();
    for time in 0..ITERATIONS {
        let release = ["v1", "v2"][time % 2];
        fixture.admin.switch(release);
        let confirmed = now();
        for caller in &fixture.callers {
            let last = fixture
                .wait_for_convergence(caller, confirmed, "to switch", |call| call.is_to(release));
            let latest = latest.entry(caller.kind).or_default();
            *latest = latest.max(last);
        }
    }
    failures(
        &format!("errors during {ITERATIONS} switches"),
        &fixture.callers,
        started_at,
    );
    // This row is informational: nothing bounds the delay between acking a change and applying it.
    let what = "longest time the old release received traffic after all acks";
    table::row(what, &fixture.callers, |caller| {
        Cell::new(format!("{:.0} ms", latest[&caller.kind] * 1_000.0), true)
    });
}

/// Repeatedly starts a release, sends it half the traffic, switches back and tears it down.
fn release_churn(fixture: &mut Fixture) {
    fixture.admin.switch("v1");
    let started_at = now();
    for time in 1..=ITERATIONS {
        let (group, id) = (format!("r{time}"), format!("r{time}-1"));
        fixture.add(&group, &id);
        fixture.admin.weights(&[("v1", 50), (&group, 50)]);
        fixture.admin.switch("v1");
        fixture.admin.tear_down(&group);
    }
    // A release's last instance takes up to 5 seconds to exit, so wait for them all at the end.
    for time in 1..=ITERATIONS {
        fixture.instances.wait_for_exit(&format!("r{time}-1"));
    }
    failures(
        &format!("errors while deploying and tearing down {ITERATIONS} releases"),
        &fixture.callers,
        started_at,
    );
}

/// Gives one of v1's two instances three times the other's capacity.
fn capacity(fixture: &mut Fixture) {
    restart_with_capacity(fixture, "300");
    // The default least-loaded policy doesn't split traffic in exact proportion to capacity.
    fixture.admin.use_round_robin();
    let since = soon();
    let what = "traffic to an instance with 75% of the capacity";
    table::row(what, &fixture.callers, |caller| {
        let requests = wait_for_sample(caller, since, 0.75);
        share_cell(&requests, 0.75, |call| {
            call.instance.as_deref() == Some("v1-1")
        })
    });
    restart_with_capacity(fixture, "100");
}

fn restart_with_capacity(fixture: &mut Fixture, capacity: &str) {
    fixture.instances.stop("v1-1");
    fixture
        .instances
        .start(&fixture.admin, "v1", "v1-1", &["--capacity", capacity]);
}

fn draining(fixture: &Fixture) {
    let started_at = now();
    fixture.admin.adjust("v1-1", Adjustment::Drain(None));
    for caller in &fixture.callers {
        fixture.wait_for_convergence(caller, now(), "to leave the draining instance", |call| {
            call.instance.as_deref() == Some("v1-2")
        });
    }
    failures(
        "errors while draining an instance",
        &fixture.callers,
        started_at,
    );
    fixture.admin.adjust("v1-1", Adjustment::Undrain);
}

/// Kills every instance of a release that's receiving half the traffic.
fn release_outage(fixture: &mut Fixture) {
    fixture.admin.weights(&[("v1", 50), ("v2", 50)]);
    let started_at = now();
    fixture.instances.kill("v2-1");
    fixture.instances.kill("v2-2");
    let what = "errors after killing every instance of a release weighted 50%";
    table::row(what, &fixture.callers, |caller| {
        let last = fixture.wait_for_convergence(
            caller,
            started_at,
            "to call only running instances",
            |call| call.error.is_none(),
        );
        let failed = caller.requests.failures_since(started_at).len();
        Cell::new(format!("{failed} in {last:.1} s"), true)
    });
    // Reuse the instance IDs, as a supervisor would. With new IDs, less than half the release would
    // briefly be ready, causing xDS and DNS to return the dead instances too.
    fixture.add("v2", "v2-1");
    fixture.add("v2", "v2-2");
}

/// Kills the leader, then a second replica, then the last. Switches releases after losing the
/// leader and again after restarting the cluster.
fn replica_outage(fixture: &mut Fixture) {
    let all = fixture.registry.ids();
    let leader = fixture.admin.leader();
    let started_at = now();
    fixture.registry.kill(leader);
    fixture.admin.switch("v2");
    follow(fixture, "v2");
    failures(
        "errors during a leader failure and a switch",
        &fixture.callers,
        started_at,
    );

    let started_at = now();
    let second = *all
        .iter()
        .find(|id| **id != leader)
        .expect("three replicas");
    fixture.registry.kill(second);
    sleep(OUTAGE_DURATION);
    failures("errors during quorum loss", &fixture.callers, started_at);

    let started_at = now();
    for id in &all {
        fixture.registry.kill(*id);
    }
    sleep(OUTAGE_DURATION);
    fixture.registry.start(&all);
    fixture.admin.switch("v1");
    follow(fixture, "v1");
    failures(
        "errors during a full registry outage, restart and switch",
        &fixture.callers,
        started_at,
    );
}

fn follow(fixture: &Fixture, release: &str) {
    for caller in &fixture.callers {
        fixture.wait_for_convergence(caller, now(), "to switch", |call| call.is_to(release));
    }
}

/// Returns the sample size needed to verify `share`. The sample is large enough to tell 50% from
/// 60%, and for a group receiving no requests at all to be significant at [`ALPHA`].
fn requests_needed(share: f64) -> usize {
    let rarer = share.min(1.0 - share);
    if rarer <= 0.0 {
        return 300;
    }
    // With zero hits, the divergence is -ln(1 - share), which is at least `share`.
    let to_be_missed = -(ALPHA / 2.0).ln() / rarer;
    (to_be_missed * 1.2).ceil().max(1_000.0) as usize
}

/// Waits for enough requests to verify `share` and returns them.
fn wait_for_sample(caller: &Caller, since: f64, share: f64) -> Vec<Call> {
    let needed = requests_needed(share);
    let what = format!("{needed} requests from {}", caller.kind);
    // Restart the timeout every 100 requests, since the rate can be low on a busy machine.
    for part in (100..needed).step_by(100) {
        wait_until(&what, || caller.requests.newest(part, since));
    }
    wait_until(&what, || caller.requests.newest(needed, since))
}

fn share_cell(requests: &[Call], share: f64, is_hit: impl Fn(&Call) -> bool) -> Cell {
    let hits = requests.iter().filter(|call| is_hit(call)).count();
    let seen = hits as f64 * 100.0 / requests.len() as f64;
    Cell::new(
        format!("{seen:.1}%"),
        is_plausible(hits as u64, requests.len() as u64, share),
    )
}

/// Adds a row of error counts since `started_at`, which passes only if they're all zero.
pub(super) fn failures(what: &str, callers: &[Caller], started_at: f64) {
    table::row(what, callers, |caller| {
        let failed = caller.requests.failures_since(started_at);
        let all = caller.requests.since(started_at).len();
        let first = failed.iter().find_map(|call| call.error.as_ref());
        let reason = first.map(|error| format!(", first error: {error}"));
        let reason = reason.unwrap_or_default();
        let text = format!("{} of {all}{reason}", failed.len());
        Cell::new(text, failed.is_empty())
    });
}
