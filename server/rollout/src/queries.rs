//! The PromQL queries that an operator offers to rollouts, and when each of them is due.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::rejection::Invalid;
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::Plan;
use trimtab_registry::timestamp::Timestamp;

use crate::finding::QueryError;
use crate::sides::Sides;
use crate::step::OBSERVATIONS_MIN;

/// What Trimtab replaces in the text of a query.
const SERVICE: &str = "{{service}}";
const RELEASE: &str = "{{release}}";
const WINDOW: &str = "{{window}}";

/// The judge must see at least one window in each period in which it looks for a trend.
const WINDOW_SECONDS_MAX: u64 = 120;

/// The queries of a replica, by name.
pub type Queries = BTreeMap<String, Query>;

/// A query that returns one value for each call of one release.
#[derive(Clone, Debug)]
pub struct Query {
    template: String,
    window_seconds: u64,
    must_not_fall: bool,
}

/// One window of a query, for both releases of a service.
#[derive(Clone, Debug)]
pub struct QueryTarget {
    /// The groups of the canary and of its control, each with its PromQL.
    pub requests: [(GroupName, String); 2],
    /// The end of the window.
    pub at: Timestamp,
    pub(crate) rollout: Revision,
    pub(crate) service: usize,
    name: String,
    started: Timestamp,
    must_not_fall: bool,
}

/// The result of one window.
#[derive(Debug)]
pub(crate) struct QueryResult {
    pub(crate) name: String,
    pub(crate) must_not_fall: bool,
    pub(crate) values: Result<Sides<f64>, QueryError>,
}

/// The windows of the queries of one service. Each begins where the last one has ended.
#[derive(Debug, Default)]
pub(crate) struct Windows {
    /// The starts of the windows of each query, by the name of the query.
    starts: BTreeMap<String, WindowStarts>,
    /// The answers that no interval has had yet.
    pub(crate) query_results: Vec<QueryResult>,
}

#[derive(Debug)]
struct WindowStarts {
    /// The start of the first window. An answer for an earlier window is from an earlier step.
    first: Timestamp,
    /// The start of the current window.
    current: Timestamp,
}

/// Checks that a replica with these queries can run those of a plan.
///
/// # Errors
/// A query is not known, or the bake is too short for its windows.
pub fn check_queries(plan: &Plan, queries: &Queries) -> Result<(), Invalid> {
    for name in &plan.queries {
        let Some(query) = queries.get(name) else {
            let names: Vec<&str> = queries.keys().map(String::as_str).collect();
            let rule = match names.join(", ") {
                names if names.is_empty() => {
                    "needs replicas that run with --prometheus and --queries".to_owned()
                }
                names => format!("must be one of the queries of this registry: {names}"),
            };
            return Err(Invalid::new("query", name, rule));
        };

        let needed = OBSERVATIONS_MIN as u64 * query.window_seconds;
        if u64::from(plan.bake_seconds) < needed {
            let rule = format!(
                "must be at least {needed} s, because the query {name} needs {OBSERVATIONS_MIN} windows"
            );
            return Err(Invalid::new(
                "bake",
                format_args!("{} s", plan.bake_seconds),
                rule,
            ));
        }
    }
    Ok(())
}

/// An error from [`Query::new`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidQuery {
    /// The window is out of range or has a fraction of a second.
    #[error("its window must be 1 to {WINDOW_SECONDS_MAX} whole seconds")]
    Window,
    /// The template lacks a required placeholder.
    #[error("its query must have {RELEASE} and {WINDOW}")]
    MissingPlaceholder,
    /// The template has an unknown placeholder.
    #[error("its query can have only {SERVICE}, {RELEASE} and {WINDOW}")]
    UnknownPlaceholder,
}

impl Query {
    /// Creates a query from PromQL with `{{release}}`, `{{window}}` and perhaps `{{service}}`.
    ///
    /// # Errors
    /// The rule that the text or the window breaks. A window has 1 to 120 whole seconds.
    pub fn new(
        template: &str,
        window: Duration,
        must_not_fall: bool,
    ) -> Result<Query, InvalidQuery> {
        let window_seconds = window.as_secs();
        if window.subsec_nanos() > 0 || !(1..=WINDOW_SECONDS_MAX).contains(&window_seconds) {
            return Err(InvalidQuery::Window);
        }

        let query = Query {
            template: template.trim().to_owned(),
            window_seconds,
            must_not_fall,
        };
        if !template.contains(RELEASE) || !template.contains(WINDOW) {
            Err(InvalidQuery::MissingPlaceholder)
        } else if query.render("", "").contains("{{") {
            Err(InvalidQuery::UnknownPlaceholder)
        } else {
            Ok(query)
        }
    }

    /// Whether a lower value is the worse one.
    pub fn must_not_fall(&self) -> bool {
        self.must_not_fall
    }

    /// The PromQL for one release. Names have only `[A-Za-z0-9._-]`, so they cannot end a string of
    /// PromQL.
    pub fn render(&self, service: &str, group: &str) -> String {
        let window = format!("{}s", self.window_seconds);
        self.template
            .replace(SERVICE, service)
            .replace(RELEASE, group)
            .replace(WINDOW, &window)
    }
}

impl Windows {
    /// Ends the current window of a query if its time is over, and returns the requests for that
    /// window. `service_index` is the position of the service in the rollout.
    pub(crate) fn due(
        &mut self,
        (name, query): (&str, Option<&Query>),
        (service, groups): (&ServiceName, Sides<&GroupName>),
        (rollout, service_index): (Revision, usize),
        now: Timestamp,
    ) -> Option<QueryTarget> {
        let Some(query) = query else {
            self.query_results.push(QueryResult {
                name: name.to_owned(),
                must_not_fall: false,
                values: Err(QueryError::Undefined),
            });
            return None;
        };

        let starts = self.starts.entry(name.to_owned()).or_insert(WindowStarts {
            first: now,
            current: now,
        });
        let window = Duration::from_secs(query.window_seconds);
        if now < starts.current.saturating_add(window) {
            return None;
        }

        let started = std::mem::replace(&mut starts.current, now);
        let requests = [groups.canary, groups.control].map(|group| {
            let promql = query.render(service.as_str(), group.as_str());
            (group.clone(), promql)
        });
        Some(QueryTarget {
            requests,
            at: now,
            rollout,
            service: service_index,
            name: name.to_owned(),
            started,
            must_not_fall: query.must_not_fall,
        })
    }

    /// Adds the values of the canary and its control, unless their window is of an earlier step.
    pub(crate) fn add(&mut self, target: &QueryTarget, result: Result<[Option<f64>; 2], String>) {
        let starts = self.starts.get(&target.name);
        if starts.is_none_or(|starts| target.started < starts.first) {
            return;
        }

        let values = match result {
            Err(error) => Err(QueryError::Failed(error)),
            Ok([Some(canary), Some(control)]) => Ok(Sides::new(canary, control)),
            Ok([canary, _]) => {
                // The message names the first release without a value. If the canary has a value,
                // that is the control, at index 1.
                let (group, _) = &target.requests[usize::from(canary.is_some())];
                Err(QueryError::Empty(group.clone()))
            }
        };
        self.query_results.push(QueryResult {
            name: target.name.clone(),
            must_not_fall: target.must_not_fall,
            values,
        });
    }
}
