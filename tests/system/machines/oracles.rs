//! Checks that the recorded events of a scenario violate no guarantee.

mod requests;
mod routes;
mod views;

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;
use trimtab_tests::checker::{Verdict, check as check_order};
use trimtab_tests::history::{Model, ObservedRoute, Operation, RouteResponse, Routes};

use crate::actors::{SERVICE, route_text};
use crate::record::Event;

/// The maximum number of violations that the failure message shows for each guarantee.
const REPORTED_MAX: usize = 5;

/// The records of a scenario. All times are values of [`clock::now`](crate::clock::now), in
/// microseconds.
#[derive(Debug)]
pub(crate) struct History {
    /// A time at which all instances are registered, and no script has started.
    pub(crate) started_at: u64,
    /// The route at `started_at`.
    pub(crate) start: ObservedRoute,
    /// The last read of the route. All replicas returned the same route.
    pub(crate) end: Operation,
    /// Replicas that must answer reads and show changes without a long delay.
    pub(crate) steady: Vec<u64>,
    /// Replicas that must answer reads without a long delay, but can show changes late.
    pub(crate) responsive: Vec<u64>,
    pub(crate) callers: BTreeMap<String, Vec<Event>>,
    pub(crate) scripts: BTreeMap<String, Vec<Event>>,
    pub(crate) reader: Vec<Event>,
    /// The output of `trimtab history` at the end.
    pub(crate) routes: Value,
    pub(crate) live_instances: Vec<String>,
    /// The time of each kill, by instance id.
    pub(crate) killed: BTreeMap<String, u64>,
    /// The maximum time from the kill of an instance to its removal, in microseconds.
    pub(crate) removal_timeout: u64,
}

/// The number of checked events of each kind.
#[derive(Debug, Default, Clone)]
pub(crate) struct Counts {
    pub(crate) requests: usize,
    pub(crate) changes: usize,
    pub(crate) unanswered: usize,
    pub(crate) not_done: usize,
    pub(crate) route_reads: usize,
    pub(crate) confirmations: usize,
    pub(crate) views: usize,
    pub(crate) reads: usize,
}

/// Descriptions of the violations, by the name of the guarantee.
#[derive(Debug, Default)]
struct Violations(BTreeMap<&'static str, Vec<String>>);

/// Checks all guarantees.
///
/// # Panics
/// When the history violates a guarantee.
pub(crate) fn check(history: &History) -> Counts {
    let (violations, counts) = evaluate(history);
    assert!(violations.0.is_empty(), "{violations}");
    counts
}

/// The names of the guarantees that the history violates.
pub(crate) fn violated_guarantees(history: &History) -> Vec<&'static str> {
    evaluate(history).0.0.into_keys().collect()
}

fn evaluate(history: &History) -> (Violations, Counts) {
    let mut violations = Violations::default();
    let mut counts = Counts::default();
    order(history, &mut violations, &mut counts);
    routes::check(history, &mut violations);
    requests::check(history, &mut violations, &mut counts);
    views::check(history, &mut violations, &mut counts);
    (violations, counts)
}

/// The route in a view, which is the output of `trimtab --output json resolve`.
pub(crate) fn route(view: &Value) -> Option<ObservedRoute> {
    Some(ObservedRoute {
        revision: view["route_revision"].as_u64()?,
        route: weights(&view["route"])?,
    })
}

fn weights(route: &Value) -> Option<String> {
    let weights = serde_json::from_value(route["weights"].clone()).ok()?;
    Some(route_text(&weights))
}

/// Checks that the operations of the scripts are linearizable.
fn order(history: &History, violations: &mut Violations, counts: &mut Counts) {
    let mut operations = Vec::new();
    for event in history.scripts.values().flatten() {
        match event {
            Event::Requested(operation) => operations.push(operation.clone()),
            Event::NotDone { .. } => counts.not_done += 1,
            Event::Confirmed { .. } => counts.confirmations += 1,
            _ => {}
        }
    }
    for operation in &operations {
        match operation.response {
            Some(RouteResponse::Changed(..)) => counts.changes += 1,
            Some(RouteResponse::Read(_)) => counts.route_reads += 1,
            None => counts.unanswered += 1,
            _ => {}
        }
    }
    operations.push(history.end.clone());
    operations.sort_by_key(|operation| operation.called);
    let start = Model::new(&Routes::from([(SERVICE.to_owned(), history.start.clone())]));
    match check_order(&start, &operations) {
        Verdict::Linearizable => {}
        verdict => {
            let all: Vec<String> = operations.iter().map(|one| format!("{one:?}")).collect();
            violations.add(
                "the order of route changes",
                format!("{verdict:?}:\n{}", all.join("\n")),
            );
        }
    }
}

// === impl Broken ===

impl Violations {
    fn add(&mut self, guarantee: &'static str, what: String) {
        self.0.entry(guarantee).or_default().push(what);
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (guarantee, cases) in &self.0 {
            writeln!(f, "broken {} times: {guarantee}", cases.len())?;
            for case in cases.iter().take(REPORTED_MAX) {
                writeln!(f, "  {case}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} calls, {} changes ({} unanswered, {} not done), {} route reads, {} confirmations, {} views, {} reads",
            self.requests,
            self.changes,
            self.unanswered,
            self.not_done,
            self.route_reads,
            self.confirmations,
            self.views,
            self.reads
        )
    }
}
