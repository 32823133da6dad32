//! Checks the views that replicas serve:
//!
//! - Live instances are never removed, and killed ones are removed in time.
//! - Revisions never decrease.
//! - Healthy replicas keep serving reads and delivering changes promptly.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_tests::history::RouteResponse;

use crate::clock::micros;
use crate::oracles::{Counts, History, Violations};
use crate::record::{Event, ObservedView, ReplicaRead};
use crate::stalls;

/// Maximum gap between successful reads, and maximum watch latency. Healthy replicas are much
/// faster, even on a busy machine.
const GAP_MAX: Duration = Duration::from_secs(5);

pub(super) fn check(history: &History, violations: &mut Violations, counts: &mut Counts) {
    let observed_view: Vec<&ObservedView> =
        history.reader.iter().filter_map(observed_view).collect();
    let reads: Vec<&ReplicaRead> = history.reader.iter().filter_map(read).collect();
    counts.views += observed_view.len();
    counts.reads += reads.len();
    check_monotonic(&observed_view, &reads, violations);
    check_live_instances_kept(history, &observed_view, violations);
    check_dead_instances_removed(history, &observed_view, violations);
    for replica in history.steady.iter().chain(&history.responsive) {
        check_read_progress(*replica, &reads, violations);
    }
    for replica in &history.steady {
        check_watch_progress(*replica, history, &observed_view, violations);
    }
}

fn observed_view(event: &Event) -> Option<&ObservedView> {
    match event {
        Event::ObservedView(observed_view) => Some(observed_view),
        _ => None,
    }
}

fn read(event: &Event) -> Option<&ReplicaRead> {
    match event {
        Event::ReplicaRead(read) => Some(read),
        _ => None,
    }
}

fn check_monotonic(
    observed_view: &[&ObservedView],
    reads: &[&ReplicaRead],
    violations: &mut Violations,
) {
    let mut newest = BTreeMap::<(&str, u64), u64>::new();
    let observed_view = observed_view
        .iter()
        .map(|observed_view| (("watch", observed_view.replica), observed_view.revision));
    let read = reads
        .iter()
        .filter_map(|read| Some((("read", read.replica), *read.response.as_ref().ok()?)));
    for (key, revision) in observed_view.chain(read) {
        let newest = newest.entry(key).or_default();
        if revision < *newest {
            violations.add(
                "replica revisions never decrease",
                format!("{key:?}: from {newest} to {revision}"),
            );
        }
        *newest = revision;
    }
}

fn check_live_instances_kept(
    history: &History,
    observed_view: &[&ObservedView],
    violations: &mut Violations,
) {
    for observed_view in observed_view
        .iter()
        .filter(|observed_view| observed_view.at >= history.started_at)
    {
        for id in history
            .live_instances
            .iter()
            .filter(|id| !observed_view.instances.contains_key(*id))
        {
            let (replica, revision) = (observed_view.replica, observed_view.revision);
            let text = format!(
                "{id} is missing on replica {replica} at revision {revision}, at {}",
                observed_view.at
            );
            violations.add("live instances are never removed", text);
        }
    }
}

fn check_dead_instances_removed(
    history: &History,
    observed_view: &[&ObservedView],
    violations: &mut Violations,
) {
    for (id, killed) in &history.killed {
        let gone = observed_view.iter().filter(|observed_view| {
            observed_view.at > *killed && !observed_view.instances.contains_key(id)
        });
        match gone.map(|observed_view| observed_view.at - killed).min() {
            Some(after)
                if after <= history.removal_timeout + stalls::within(*killed, killed + after) => {}
            after => {
                let after = after.map(Duration::from_micros);
                violations.add(
                    "dead instances are removed",
                    format!("{id} was removed after {after:?}"),
                );
            }
        }
    }
}

fn check_read_progress(replica: u64, reads: &[&ReplicaRead], violations: &mut Violations) {
    let answered: Vec<u64> = (reads.iter())
        .filter(|read| read.replica == replica && read.response.is_ok())
        .map(|read| read.ended)
        .collect();
    for two in answered.windows(2) {
        let gap = (two[1] - two[0]).saturating_sub(stalls::within(two[0], two[1]));
        if gap > micros(GAP_MAX) {
            let gap = Duration::from_micros(gap);
            violations.add(
                "reads stay available",
                format!(
                    "replica {replica} was unresponsive for {gap:?} from {}",
                    two[0]
                ),
            );
        }
    }
}

/// Checks that watches through `replica` receive each change in time.
fn check_watch_progress(
    replica: u64,
    history: &History,
    observed_view: &[&ObservedView],
    violations: &mut Violations,
) {
    let own: Vec<&&ObservedView> = observed_view
        .iter()
        .filter(|observed_view| observed_view.replica == replica)
        .collect();
    for event in history.scripts.values().flatten() {
        let Event::Requested(operation) = event else {
            continue;
        };
        let (Some(RouteResponse::Changed(revision, _)), Some(returned)) =
            (&operation.response, operation.returned)
        else {
            continue;
        };
        let first = own
            .iter()
            .filter(|observed_view| observed_view.revision >= *revision)
            .map(|observed_view| observed_view.at)
            .min();
        let by = |at| returned + micros(GAP_MAX) + stalls::within(returned, at);
        if first.is_none_or(|at| at > by(at)) {
            let late = first.map(|at| Duration::from_micros(at.saturating_sub(returned)));
            let text = format!("replica {replica} showed revision {revision} after {late:?}");
            violations.add("watches stay current", text);
        }
    }
}
