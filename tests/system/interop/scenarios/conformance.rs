//! All kinds of callers call one service at the same time, while its releases, instances and
//! replicas change. Each row of the table is a check.

use std::collections::HashMap;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use trimtab_admin::change::Adjustment;
use trimtab_tests::eventually::wait_until;

use crate::binomial_test::{CHANCE_MIN, is_plausible};
use crate::callers::{Caller, Kind};
use crate::installs::Installs;
use crate::requests::{Call, now};
use crate::stage::{Stage, soon};
use crate::table::{self, Cell};

/// The number of switches, and the number of releases that are added and torn down.
const TIMES: usize = 20;

/// How long the calls continue without a quorum, and then without any replica.
const WITHOUT: Duration = Duration::from_secs(2);

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let mut stage = Stage::replicated(directory);
    for (group, id) in [
        ("v1", "v1-1"),
        ("v1", "v1-2"),
        ("v2", "v2-1"),
        ("v2", "v2-2"),
    ] {
        stage.add(group, id);
    }
    stage.call(&Kind::ALL, installs);
    shares(&stage);
    // Stop the DNS caller. With it, the drain of each release would wait 5 seconds for the TTL of
    // earlier answers.
    stage.silence(Kind::Dns);
    switches(&stage);
    releases_come_and_go(&mut stage);
    stage.call(&[Kind::Dns], installs);
    capacity(&stage);
    draining(&stage);
    a_release_dies(&mut stage);
    replicas_die(&mut stage);
}

/// Release v2 gets 1%, 5%, 50% and then 100% of the calls.
fn shares(stage: &Stage) {
    for percent in [1, 5, 50, 100] {
        stage
            .console
            .weights(&[("v1", 100 - percent), ("v2", percent)]);
        let since = soon();
        let share = f64::from(percent) / 100.0;
        let what = &format!("calls to a release with {percent} %");
        table::row(what, &stage.callers, |caller| {
            let requests = enough(caller, since, share);
            share_cell(&requests, share, |call| call.is_to("v2"))
        });
    }
}

/// Switches between v1 and v2. Each switch starts as soon as all callers have applied the switch
/// before it.
fn switches(stage: &Stage) {
    let started_at = now();
    let mut latest: HashMap<Kind, f64> = HashMap::new();
    for time in 0..TIMES {
        let release = ["v1", "v2"][time % 2];
        stage.console.switch(release);
        let confirmed = now();
        for caller in &stage.callers {
            let last = stage.turned(caller, confirmed, "to switch", |call| call.is_to(release));
            let latest = latest.entry(caller.kind).or_default();
            *latest = latest.max(last);
        }
    }
    failures(
        &format!("failed in {TIMES} switches"),
        &stage.callers,
        started_at,
    );
    // A client may apply a change after its ack. There is no limit for this delay, so the check
    // always passes.
    let what = "last call to the old release after all have confirmed, at worst";
    table::row(what, &stage.callers, |caller| {
        Cell::judged(format!("{:.0} ms", latest[&caller.kind] * 1_000.0), true)
    });
}

/// Each new release starts without weight, gets half of the calls, loses them again, and is torn
/// down.
fn releases_come_and_go(stage: &mut Stage) {
    stage.console.switch("v1");
    let started_at = now();
    for time in 1..=TIMES {
        let (group, id) = (format!("r{time}"), format!("r{time}-1"));
        stage.add(&group, &id);
        stage.console.weights(&[("v1", 50), (&group, 50)]);
        stage.console.switch("v1");
        stage.console.tear_down(&group);
    }
    // The last instance of a release waits up to 5 seconds. The releases wait at the same time.
    for time in 1..=TIMES {
        stage.instances.left(&format!("r{time}-1"));
    }
    failures(
        &format!("failed while {TIMES} releases came and went"),
        &stage.callers,
        started_at,
    );
}

/// Release v1 has two instances. One gets three times the capacity of the other.
fn capacity(stage: &Stage) {
    // By default, the client crate prefers the less loaded instance. Then the shares differ from
    // the capacity.
    stage.console.take_turns();
    stage.console.adjust("v1-1", Adjustment::Capacity(300));
    let since = soon();
    let what = "calls to an instance with 3 of 4 parts of the capacity";
    table::row(what, &stage.callers, |caller| {
        let requests = enough(caller, since, 0.75);
        share_cell(&requests, 0.75, |call| {
            call.instance.as_deref() == Some("v1-1")
        })
    });
    stage.console.adjust("v1-1", Adjustment::Capacity(0));
}

fn draining(stage: &Stage) {
    let started_at = now();
    stage.console.adjust("v1-1", Adjustment::Drain(None));
    for caller in &stage.callers {
        stage.turned(caller, now(), "to leave the draining instance", |call| {
            call.instance.as_deref() == Some("v1-2")
        });
    }
    failures(
        "failed while an instance drained",
        &stage.callers,
        started_at,
    );
    stage.console.adjust("v1-1", Adjustment::Undrain);
}

/// Kills all instances of a release that gets half of the calls.
fn a_release_dies(stage: &mut Stage) {
    stage.console.weights(&[("v1", 50), ("v2", 50)]);
    let started_at = now();
    stage.instances.kill("v2-1");
    stage.instances.kill("v2-2");
    let what = "failed when all of a release with 50 % was killed";
    table::row(what, &stage.callers, |caller| {
        let last = stage.turned(
            caller,
            started_at,
            "to call only running instances",
            |call| call.error.is_none(),
        );
        let failed = caller.requests.failures_since(started_at).len();
        Cell::judged(format!("{failed} in {last:.1} s"), true)
    });
    // The new instances have the ids of the killed ones, as after a restart by a supervisor. With
    // new ids, less than half of the release would be READY for a moment. Then xDS and DNS would
    // also return the killed instances.
    stage.add("v2", "v2-1");
    stage.add("v2", "v2-2");
}

/// Kills the leader, then a second replica, then all replicas. Switches the release after the first
/// kill, and after the restart of all replicas.
fn replicas_die(stage: &mut Stage) {
    let all = stage.registry.ids();
    let leader = stage.console.leader();
    let started_at = now();
    stage.registry.kill(leader);
    stage.console.switch("v2");
    follow(stage, "v2");
    failures(
        "failed when the leader was killed and a release switched",
        &stage.callers,
        started_at,
    );

    let started_at = now();
    let second = *all
        .iter()
        .find(|id| **id != leader)
        .expect("three replicas");
    stage.registry.kill(second);
    sleep(WITHOUT);
    failures("failed without a quorum", &stage.callers, started_at);

    let started_at = now();
    for id in &all {
        stage.registry.kill(*id);
    }
    sleep(WITHOUT);
    stage.registry.start(&all);
    stage.console.switch("v1");
    follow(stage, "v1");
    failures(
        "failed when the whole registry was gone, came back and switched",
        &stage.callers,
        started_at,
    );
}

fn follow(stage: &Stage, release: &str) {
    for caller in &stage.callers {
        stage.turned(caller, now(), "to switch", |call| call.is_to(release));
    }
}

/// The number of calls that a check of this share needs. A group with this share then gets at least
/// one call, except with a probability below [`CHANCE_MIN`]. The number is also large enough to
/// distinguish 50% from 60%.
fn requests_needed(share: f64) -> usize {
    let rarer = share.min(1.0 - share);
    if rarer <= 0.0 {
        return 300;
    }
    // If the group gets no call, the divergence is -ln(1 - share). This is at least the share.
    let to_be_missed = -(CHANCE_MIN / 2.0).ln() / rarer;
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
    Cell::judged(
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
        Cell::judged(text, failed.is_empty())
    });
}
