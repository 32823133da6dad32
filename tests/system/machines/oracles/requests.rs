//! Checks that every request succeeds and reaches a weighted group, and that callers never revert
//! to an older route.

use std::time::Duration;

use crate::clock::micros;
use crate::oracles::routes::Routes;
use crate::oracles::{Counts, History, Violations};
use crate::record::{Call, Event};
use crate::stalls;

/// Maximum gap between a caller's successful requests. Callers send 50 per second, but can be
/// starved of CPU on a busy machine.
const GAP_MAX: Duration = Duration::from_secs(5);

pub(super) fn check(history: &History, violations: &mut Violations, counts: &mut Counts) {
    let confirmed = confirmations(history);
    let routes = Routes::from_history(history);
    for (caller, events) in &history.callers {
        let requests: Vec<&Call> = events.iter().filter_map(call).collect();
        counts.requests += requests.len();
        check_progress(caller, &requests, violations);
        check_monotonic(caller, events, violations);
        for call in requests {
            let response = match &call.response {
                Ok(response) => response,
                Err(reason) => {
                    violations.add(
                        "every request succeeds",
                        format!("{caller}, at {}: {reason}", call.started_at),
                    );
                    continue;
                }
            };
            if response.revision < call.followed {
                violations.add(
                    "requests use the latest view",
                    format!("{caller}: {call:?}"),
                );
            }
            let must = confirmed.partition_point(|(at, _)| *at < call.started_at);
            let must = must.checked_sub(1).map_or(0, |last| confirmed[last].1);
            if response.revision < must {
                violations.add(
                    "no stale routing after an ack",
                    format!("{caller}: revision {must} was confirmed, then {call:?}"),
                );
            }
            let route = routes.at(response.revision);
            if route.is_some_and(|route| !route.contains(&format!("{:?}", response.group))) {
                violations.add(
                    "unweighted groups get no traffic",
                    format!("{caller}, {route:?}: {call:?}"),
                );
            }
        }
    }
}

fn call(event: &Event) -> Option<&Call> {
    match event {
        Event::Call(call) => Some(call),
        _ => None,
    }
}

/// Returns `(time, revision)` pairs in time order, giving the highest revision that all callers
/// were confirmed to be using by that time.
fn confirmations(history: &History) -> Vec<(u64, u64)> {
    let mut all: Vec<(u64, u64)> = (history.scripts.values().flatten())
        .filter_map(|event| match event {
            Event::Confirmed { at, revision } => Some((*at, *revision)),
            _ => None,
        })
        .collect();
    all.sort_unstable();
    let mut newest = 0;
    for (_, revision) in &mut all {
        newest = newest.max(*revision);
        *revision = newest;
    }
    all
}

fn check_progress(caller: &str, requests: &[&Call], violations: &mut Violations) {
    let mut answered: Vec<u64> = requests
        .iter()
        .filter(|call| call.response.is_ok())
        .map(|call| call.ended)
        .collect();
    answered.sort_unstable();
    for two in answered.windows(2) {
        let gap = (two[1] - two[0]).saturating_sub(stalls::within(two[0], two[1]));
        if gap > micros(GAP_MAX) {
            let gap = Duration::from_micros(gap);
            violations.add(
                "traffic keeps flowing",
                format!("{caller}: no response for {gap:?} from {}", two[0]),
            );
        }
    }
}

fn check_monotonic(caller: &str, events: &[Event], violations: &mut Violations) {
    let mut newest = 0;
    for event in events {
        let Event::Follows { revision, .. } = event else {
            continue;
        };
        if *revision < newest {
            violations.add(
                "caller revisions never decrease",
                format!("{caller}: from {newest} to {revision}"),
            );
        }
        newest = *revision;
    }
}
