//! Validates and schedules the operator-defined PromQL queries that rollouts can use.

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

/// Placeholders in a query template.
const SERVICE: &str = "{{service}}";
const RELEASE: &str = "{{release}}";
const WINDOW: &str = "{{window}}";

/// Maximum query window. Trend detection needs at least one result per `TREND` period.
const WINDOW_SECONDS_MAX: u64 = 120;

/// A replica's configured queries, by name.
pub type Queries = BTreeMap<String, Query>;

/// A PromQL template that yields one per-request value for a release.
#[derive(Clone, Debug)]
pub struct Query {
    template: String,
    window_seconds: u64,
    must_not_fall: bool,
}

/// A query that is due to run for both releases of a service.
#[derive(Clone, Debug)]
pub struct QueryTarget {
    /// The group name and rendered PromQL for the canary and the control, in that order.
    pub requests: [(GroupName, String); 2],
    /// The evaluation time, which is the end of the window.
    pub at: Timestamp,
    pub(crate) rollout: Revision,
    /// Index of the service in the rollout.
    pub(crate) service_index: usize,
    name: String,
    window_start: Timestamp,
    must_not_fall: bool,
}

/// The service and releases that a query compares.
pub(crate) struct QuerySubject<'a> {
    pub(crate) rollout: Revision,
    /// Index of the service in the rollout.
    pub(crate) service_index: usize,
    pub(crate) service: &'a ServiceName,
    pub(crate) groups: Sides<&'a GroupName>,
}

/// A query's result for one window.
#[derive(Debug)]
pub(crate) struct QueryResult {
    pub(crate) name: String,
    pub(crate) must_not_fall: bool,
    pub(crate) values: Result<Sides<f64>, QueryError>,
}

/// Schedules a service's queries over consecutive, non-overlapping windows.
#[derive(Debug, Default)]
pub(crate) struct QueryWindows {
    /// Window start times, by query name.
    starts: BTreeMap<String, WindowStarts>,
    /// Results to include in the next interval.
    pub(crate) query_results: Vec<QueryResult>,
}

#[derive(Debug)]
struct WindowStarts {
    /// Start of the first window. Results for anything earlier belong to a previous step.
    first: Timestamp,
    current: Timestamp,
}

/// Validates a plan's queries against this replica's definitions.
///
/// # Errors
///
/// Returns an error if a query is undefined, or if the bake is too short to collect enough windows.
pub fn check_queries(plan: &Plan, queries: &Queries) -> Result<(), Invalid> {
    for name in &plan.queries {
        let Some(query) = queries.get(name) else {
            let names: Vec<&str> = queries.keys().map(String::as_str).collect();
            let names = names.join(", ");
            let rule = if names.is_empty() {
                "requires replicas started with --prometheus and --queries".to_owned()
            } else {
                format!("must be one of the configured queries: {names}")
            };
            return Err(Invalid::new("query", name, rule));
        };

        let needed = OBSERVATIONS_MIN as u64 * query.window_seconds;
        if u64::from(plan.bake_seconds) < needed {
            let rule = format!(
                "must be at least {needed} s, because query {name} requires {OBSERVATIONS_MIN} \
                 windows"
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
    /// The window is out of range or isn't a whole number of seconds.
    #[error("window must be a whole number of seconds from 1 to {WINDOW_SECONDS_MAX}")]
    Window,
    /// The template lacks a required placeholder.
    #[error("query must contain {RELEASE} and {WINDOW}")]
    MissingPlaceholder,
    /// The template has an unknown placeholder.
    #[error("query contains an unknown placeholder (expected {SERVICE}, {RELEASE} or {WINDOW})")]
    UnknownPlaceholder,
}

impl Query {
    /// Creates a query from PromQL containing `{{release}}`, `{{window}}` and optionally
    /// `{{service}}`.
    ///
    /// # Errors
    ///
    /// Returns an error if a placeholder is missing or unknown, or if `window` isn't a whole number
    /// of seconds from 1 to 120.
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

    /// Returns whether lower values are worse.
    pub fn must_not_fall(&self) -> bool {
        self.must_not_fall
    }

    /// Renders the PromQL for one release.
    ///
    /// Names are limited to `[A-Za-z0-9._-]`, so they can't escape a PromQL string literal.
    pub fn render(&self, service: &str, group: &str) -> String {
        let window = format!("{}s", self.window_seconds);
        self.template
            .replace(SERVICE, service)
            .replace(RELEASE, group)
            .replace(WINDOW, &window)
    }
}

impl QueryWindows {
    /// Returns the query to run if its window has elapsed, and starts the next window.
    ///
    /// `query` is `None` if this replica doesn't define `name`, which is recorded as an error.
    pub(crate) fn take_due(
        &mut self,
        name: &str,
        query: Option<&Query>,
        subject: &QuerySubject<'_>,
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

        let window_start = std::mem::replace(&mut starts.current, now);
        let requests = [subject.groups.canary, subject.groups.control].map(|group| {
            let promql = query.render(subject.service.as_str(), group.as_str());
            (group.clone(), promql)
        });
        Some(QueryTarget {
            requests,
            at: now,
            rollout: subject.rollout,
            service_index: subject.service_index,
            name: name.to_owned(),
            window_start,
            must_not_fall: query.must_not_fall,
        })
    }

    /// Records a query result, unless it belongs to a previous step.
    ///
    /// The values are the canary's and then the control's, with `None` for an empty result.
    pub(crate) fn record(
        &mut self,
        target: &QueryTarget,
        result: Result<[Option<f64>; 2], String>,
    ) {
        let starts = self.starts.get(&target.name);
        if starts.is_none_or(|starts| target.window_start < starts.first) {
            return;
        }

        let [(canary_group, _), (control_group, _)] = &target.requests;
        let values = match result {
            Err(error) => Err(QueryError::Failed(error)),
            Ok([Some(canary), Some(control)]) => Ok(Sides::new(canary, control)),
            Ok([None, _]) => Err(QueryError::Empty(canary_group.clone())),
            Ok([Some(_), None]) => Err(QueryError::Empty(control_group.clone())),
        };
        self.query_results.push(QueryResult {
            name: target.name.clone(),
            must_not_fall: target.must_not_fall,
            values,
        });
    }
}
