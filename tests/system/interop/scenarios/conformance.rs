//! All kinds of callers call one service at the same time, while its releases, instances and
//! replicas change. Each row of the table is a check.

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

/// The number of switches, and the number of releases that are added and torn down.
const ITERATIONS: usize = 20;

/// How long the calls continue without a quorum, and then without any replica.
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
    // Stop the DNS caller. With it, the drain of each release would wait 5 seconds for the TTL of
    // earlier answers.
    fixture.stop_callers(Kind::Dns);
    switches(&fixture);
    release_churn(&mut fixture);
    fixture.call(&[Kind::Dns], installs);
    capacity(&fixture);
    draining(&fixture);
    release_outage(&mut fixture);
    replica_outage(&mut fixture);
}

/// Release v2 gets 1%, 5%, 50% and then 100% of the calls.
fn shares(fixture: &Fixture) {
    for percent in [1, 5, 50, 100] {
        fixture
            .admin
            .weights(&[("v1", 100 - percent), ("v2", percent)]);
        let since = soon();
        let share = f64::from(percent) / 100.0;
        let what = &format!("calls to a release with {percent} %");
        table::row(what, &fixture.callers, |caller| {
            let requests = enough(caller, since, share);
            share_cell(&requests, share, |call| call.is_to("v2"))
        });
    }
}

/// Switches between v1 and v2. Each switch starts as soon as all callers have applied the switch
/// before it.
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
        &format!("failed in {ITERATIONS} switches"),
        &fixture.callers,
        started_at,
    );
    // A client may apply a change after its ack. There is no limit for this delay, so the check
    // always passes.
    let what = "last call to the old release after all have confirmed, at worst";
    table::row(what, &fixture.callers, |caller| {
        Cell::new(format!("{:.0} ms", latest[&caller.kind] * 1_000.0), true)
    });
}

/// Each new release starts without weight, gets half of the calls, loses them again, and is torn
/// down.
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
    // The last instance of a release waits up to 5 seconds. The releases wait at the same time.
    for time in 1..=ITERATIONS {
        fixture.instances.wait_for_exit(&format!("r{time}-1"));
    }
    failures(
        &format!("failed while {ITERATIONS} releases came and went"),
        &fixture.callers,
        started_at,
    );
}

/// Release v1 has two instances. One gets three times the capacity of the other.
fn capacity(fixture: &Fixture) {
    // By default, the client crate prefers the less loaded instance. Then the shares differ from
    // the capacity.
    fixture.admin.use_round_robin();
    fixture.admin.adjust("v1-1", Adjustment::Capacity(300));
    let since = soon();
    let what = "calls to an instance with 3 of 4 parts of the capacity";
    table::row(what, &fixture.callers, |caller| {
        let requests = enough(caller, since, 0.75);
        share_cell(&requests, 0.75, |call| {
            call.instance.as_deref() == Some("v1-1")
        })
    });
    fixture.admin.adjust("v1-1", Adjustment::Capacity(0));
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
        "failed while an instance drained",
        &fixture.callers,
        started_at,
    );
    fixture.admin.adjust("v1-1", Adjustment::Undrain);
}

/// Kills all instances of a release that gets half of the calls.
fn release_outage(fixture: &mut Fixture) {
    fixture.admin.weights(&[("v1", 50), ("v2", 50)]);
    let started_at = now();
    fixture.instances.kill("v2-1");
    fixture.instances.kill("v2-2");
    let what = "failed when all of a release with 50 % was killed";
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
    // The new instances have the ids of the killed ones, as after a restart by a supervisor. With
    // new ids, less than half of the release would be READY for a moment. Then xDS and DNS would
    // also return the killed instances.
    fixture.add("v2", "v2-1");
    fixture.add("v2", "v2-2");
}

/// Kills the leader, then a second replica, then all replicas. Switches the release after the first
/// kill, and after the restart of all replicas.
fn replica_outage(fixture: &mut Fixture) {
    let all = fixture.registry.ids();
    let leader = fixture.admin.leader();
    let started_at = now();
    fixture.registry.kill(leader);
    fixture.admin.switch("v2");
    follow(fixture, "v2");
    failures(
        "failed when the leader was killed and a release switched",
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
    failures("failed without a quorum", &fixture.callers, started_at);

    let started_at = now();
    for id in &all {
        fixture.registry.kill(*id);
    }
    sleep(OUTAGE_DURATION);
    fixture.registry.start(&all);
    fixture.admin.switch("v1");
    follow(fixture, "v1");
    failures(
        "failed when the whole registry was gone, came back and switched",
        &fixture.callers,
        started_at,
    );
}

fn follow(fixture: &Fixture, release: &str) {
    for caller in &fixture.callers {
        fixture.wait_for_convergence(caller, now(), "to switch", |call| call.is_to(release));
    }
}

/// The number of calls that a check of this share needs. A group with this share then gets at least
/// one call, except with a probability below [`ALPHA`]. The number is also large enough to
/// distinguish 50% from 60%.
fn requests_needed(share: f64) -> usize {
    let rarer = share.min(1.0 - share);
    if rarer <= 0.0 {
        return 300;
    }
    // If the group gets no call, the divergence is -ln(1 - share). This is at least the share.
    let to_be_missed = -(ALPHA / 2.0).ln() / rarer;
    (to_be_missed * 1.2).ceil().max(1_000.0) as usize
}

/// Waits for the number of calls that a check of this share needs, and returns these calls.
fn enough(caller: &Caller, since: f64, share: f64) -> Vec<Call> {
    let needed = requests_needed(share);
    let what = format!("{needed} calls of {}", caller.kind);
    // The time limit is for progress: a busy machine makes few calls a second.
    for part in (100..needed).step_by(100) {
        wait_until(&what, || caller.requests.newest(part, since));
    }
    wait_until(&what, || caller.requests.newest(needed, since))
}

fn share_cell(requests: &[Call], share: f64, is_hit: impl Fn(&Call) -> bool) -> Cell {
    let hits = requests.iter().filter(|call| is_hit(call)).count();
    let seen = hits as f64 * 100.0 / requests.len() as f64;
    Cell::new(
        format!("{seen:.1} %"),
        is_plausible(hits as u64, requests.len() as u64, share),
    )
}

/// Checks that no call has failed since `started_at`. The cells contain the number of failed calls.
pub(super) fn failures(what: &str, callers: &[Caller], started_at: f64) {
    table::row(what, callers, |caller| {
        let failed = caller.requests.failures_since(started_at);
        let all = caller.requests.since(started_at).len();
        let first = failed.iter().find_map(|call| call.error.as_ref());
        let reason = first.map(|error| format!(", first by {error}"));
        let reason = reason.unwrap_or_default();
        let text = format!("{} of {all}{reason}", failed.len());
        Cell::new(text, failed.is_empty())
    });
}
