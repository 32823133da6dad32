//! Finds the dependency that likely causes the failures of a service.
//!
//! The search follows the calls that fail, from the service to its dependencies and on to theirs. A
//! service that was changed shortly before its failures began is the best suspect, above all if
//! they began at once. Among equal suspects the deepest one is taken, because its failures explain
//! those on the way to it.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use trimtab_registry::history::{ChangeKind, RouteChange};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::route::WHOLE;
use trimtab_registry::state::Registry;

use crate::dependencies::Calls;
use crate::rate::Rate;

/// An earlier change is not taken for the cause of failures.
const CHANGE_WITHIN: Duration = Duration::from_secs(600);

/// Failures that begin within this time of a change have begun at once.
const AT_ONCE: Duration = Duration::from_secs(60);

/// The start of failures is known only from reports, and the clocks of replicas differ.
const CLOCK_TOLERANCE_MS: u64 = 3_000;

/// A dependency or a release explains failures only if it can account for one in so many of them.
const FAILURES_FOR_ONE: u64 = 2;

/// The most services that one search visits. It bounds the work when a whole system fails.
const VISITED_MAX: usize = 64;

/// The dependencies whose calls fail now, by caller and then by called service.
#[derive(Clone, Debug, Default)]
pub struct FailingDependencies(BTreeMap<ServiceName, BTreeMap<ServiceName, Edge>>);

#[derive(Clone, Copy, Debug, Default)]
struct Edge {
    calls: Calls,
    failing_for: Duration,
}

/// The service whose failures likely cause those of another one. It is displayed as whole
/// sentences, without the last period.
#[derive(Clone, Debug, PartialEq)]
pub struct LikelyCause {
    /// That service.
    pub service: ServiceName,
    /// Its change shortly before the failures, if there was one.
    pub change: Option<SuspectedChange>,
    /// Whether the failures began at once after a change of the calling service, and not after
    /// `change`. The calling service may then overload its dependency.
    pub follows_own_change: bool,
    /// The services on the way to it, the direct dependency first.
    through: Vec<ServiceName>,
    rate: Rate,
    failing_for: Duration,
}

/// A change of a service, shortly before its calls began to fail.
#[derive(Clone, Debug, PartialEq)]
pub struct SuspectedChange {
    /// The group that got more calls, or new instances.
    pub group: GroupName,
    /// Its weight after the change, in basis points. `None`: the change was a rolling update.
    pub weight: Option<u32>,
    at_ms: u64,
    /// The time from the change to the first failures.
    lead: Duration,
}

impl FailingDependencies {
    /// Sums up rows of caller, called service, recent calls, and for how long these have failed.
    pub(crate) fn new(
        rows: impl Iterator<Item = (ServiceName, ServiceName, Calls, Duration)>,
    ) -> Self {
        let mut all = BTreeMap::<_, BTreeMap<_, Edge>>::new();
        for (caller, service, calls, failing_for) in rows {
            let edge = all.entry(caller).or_default().entry(service).or_default();
            (edge.calls, edge.failing_for) =
                (edge.calls.merge(calls), edge.failing_for.max(failing_for));
        }
        for edges in all.values_mut() {
            edges.retain(|_, edge| edge.calls.is_failing());
        }
        Self(all)
    }

    /// The likely cause of the `errors` that `service` had in the last 10 seconds. `None` if no
    /// dependency explains them. `now_ms` is the wall clock.
    pub fn cause_of(
        &self,
        registry: &Registry,
        service: &ServiceName,
        errors: u64,
        now_ms: u64,
    ) -> Option<LikelyCause> {
        let change = |name, edge: &Edge| suspected_change(registry, name, now_ms, edge);
        let reached = self.reach(service, errors);
        let suspects = reached.iter().filter_map(|(name, (through, edge))| {
            let own = change(name, edge);
            // In a cycle, each service explains the failures of the others. Only the order of their
            // changes can tell them apart.
            let at = |change: Option<&SuspectedChange>| change.map(|change| change.at_ms);
            let onward = self.reach(name, 0);
            for caller in through.iter().copied().chain([service]) {
                if let Some((_, back)) = onward.get(caller) {
                    (at(own.as_ref()) > at(change(caller, back).as_ref())).then_some(())?;
                }
            }
            Some(LikelyCause {
                service: (*name).clone(),
                follows_own_change: is_at_once(change(service, edge).as_ref())
                    && !is_at_once(own.as_ref()),
                change: own,
                through: through.iter().map(|name| (*name).clone()).collect(),
                rate: edge.calls.rate(),
                failing_for: edge.failing_for,
            })
        });
        suspects.max_by_key(|cause| {
            (
                is_at_once(cause.change.as_ref()),
                cause.change.is_some(),
                cause.through.len(),
                cause.rate.faults,
            )
        })
    }

    /// The other services that failing calls lead to, by a breadth-first search. Each has the
    /// services on the way to it, and the last edge.
    fn reach(
        &self,
        start: &ServiceName,
        errors: u64,
    ) -> BTreeMap<&ServiceName, (Vec<&ServiceName>, Edge)> {
        let mut reached = BTreeMap::new();
        let mut queue = VecDeque::from([(self.0.get(start), Vec::new(), errors)]);
        while let Some((edges, through, errors)) = queue.pop_front() {
            for (next, edge) in edges.into_iter().flatten() {
                let explains = edge.calls.errors.saturating_mul(FAILURES_FOR_ONE) >= errors;
                if explains
                    && next != start
                    && reached.len() < VISITED_MAX
                    && !reached.contains_key(next)
                {
                    reached.insert(next, (through.clone(), *edge));
                    queue.push_back((
                        self.0.get(next),
                        [&through[..], &[next]].concat(),
                        edge.calls.errors,
                    ));
                }
            }
        }
        reached
    }
}

/// The last change before the failures that gave calls to a group which still has enough of them to
/// explain the failures.
fn suspected_change(
    registry: &Registry,
    name: &ServiceName,
    now_ms: u64,
    edge: &Edge,
) -> Option<SuspectedChange> {
    let service = registry.service(name)?;
    let began_ms = now_ms.saturating_sub(edge.failing_for.as_millis() as u64);
    let changes = service
        .history()
        .chain(service.other_changes())
        .filter_map(|change| {
            let lead = Duration::from_millis(began_ms.saturating_sub(change.at_ms));
            if change.at_ms > began_ms + CLOCK_TOLERANCE_MS || lead > CHANGE_WITHIN {
                return None;
            }
            let (group, weight) = changed_group(change)?;
            let calls =
                edge.calls.calls as f64 * f64::from(service.weight(&group)) / f64::from(WHOLE);
            (calls * FAILURES_FOR_ONE as f64 >= edge.calls.errors as f64).then_some(
                SuspectedChange {
                    group,
                    weight,
                    at_ms: change.at_ms,
                    lead,
                },
            )
        });
    changes.max_by_key(|change| change.at_ms)
}

fn is_at_once(change: Option<&SuspectedChange>) -> bool {
    change.is_some_and(|change| change.lead <= AT_ONCE)
}

fn changed_group(change: &RouteChange) -> Option<(GroupName, Option<u32>)> {
    match change.kind {
        ChangeKind::RollingUpdate => Some((change.subject.as_ref()?.parse().ok()?, None)),
        ChangeKind::Canary | ChangeKind::Shift | ChangeKind::Switch => {
            let before = &change.before.as_ref()?.weights;
            let gains = change
                .after
                .weights
                .iter()
                .filter(|(group, weight)| *weight > before.get(group));
            let (group, weight) = gains.max_by_key(|(group, weight)| weight - before.get(group))?;
            Some((group.clone(), Some(weight)))
        }
        _ => None,
    }
}

impl fmt::Display for LikelyCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = &self.service;
        write!(f, "The likely cause is {service}, which it calls")?;
        if !self.through.is_empty() {
            let names = Vec::from_iter(self.through.iter().map(ServiceName::as_str));
            write!(f, " through {}", names.join(" and "))?;
        }
        write!(
            f,
            ": {} of these calls fail, and that began {} ago",
            self.rate.percent(),
            rounded(self.failing_for)
        )?;
        let Some(SuspectedChange {
            group,
            weight,
            lead,
            ..
        }) = &self.change
        else {
            return Ok(());
        };
        let what = match *weight {
            None => "got new instances".to_owned(),
            Some(WHOLE) => "got all calls".to_owned(),
            Some(weight) => format!("got {}% of the calls", f64::from(weight) / 100.0),
        };
        write!(
            f,
            ". {service} {group} {what} {} before that",
            rounded(*lead)
        )
    }
}

fn rounded(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{} s", seconds.max(1)),
        seconds => format!("{} min", seconds / 60),
    }
}
