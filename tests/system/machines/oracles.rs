//! Checks a scenario's recorded history against Trimtab's guarantees.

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

/// Maximum number of violations to print per guarantee.
const REPORTED_MAX: usize = 5;

/// Everything recorded during a scenario. Timestamps are microseconds from
/// [`clock::now`](crate::clock::now).
#[derive(Debug)]
pub(crate) struct History {
    /// A time after all instances registered but before any script started.
    pub(crate) started_at: u64,
    /// The route at `started_at`.
    pub(crate) start: ObservedRoute,
    /// The final route read, on which all replicas agreed.
    pub(crate) end: Operation,
    /// Replicas that must keep serving reads and delivering changes promptly.
    pub(crate) steady: Vec<u64>,
    /// Replicas that must keep serving reads promptly, but may be stale.
    pub(crate) responsive: Vec<u64>,
    pub(crate) callers: BTreeMap<String, Vec<Event>>,
    pub(crate) scripts: BTreeMap<String, Vec<Event>>,
    pub(crate) reader: Vec<Event>,
    /// The output of `trimtab history` at the end.
    pub(crate) routes: Value,
    pub(crate) live_instances: Vec<String>,
    /// When each instance was killed.
    pub(crate) killed: BTreeMap<String, u64>,
    /// Time allowed for removing a killed instance, in microseconds.
    pub(crate) removal_timeout: u64,
}

/// How many events of each kind were checked.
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

/// Violation descriptions, keyed by guarantee.
#[derive(Debug, Default)]
struct Violations(BTreeMap<&'static str, Vec<String>>);

/// Checks every guarantee, panicking if the history violates any.
pub(crate) fn check(history: &History) -> Counts {
    let (violations, counts) = evaluate(history);
    assert!(violations.0.is_empty(), "{violations}");
    counts
}

/// Returns the names of the guarantees that the history violates.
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

/// Extracts the route from the output of `trimtab --output json resolve`.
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

/// Checks that the scripts' operations are linearizable.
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
                "route changes are linearizable",
                format!("{verdict:?}:\n{}", all.join("\n")),
            );
        }
    }
}

// === impl Violations ===

impl Violations {
    fn add(&mut self, guarantee: &'static str, what: String) {
        self.0.entry(guarantee).or_default().push(what);
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (guarantee, cases) in &self.0 {
            writeln!(f, "violated {} times: {guarantee}", cases.len())?;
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
            "{} requests, {} changes ({} indeterminate, {} failed), {} route reads, {} \
             confirmations, {} views, {} reads",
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
