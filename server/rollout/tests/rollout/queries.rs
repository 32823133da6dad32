//! Tests for verdicts based on a plan's PromQL queries.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use trimtab_load::service_load::ServiceLoad;
use trimtab_registry::rollout::{IfNoData, Plan, State};
use trimtab_rollout::finding::{Finding, Mean, NoData, Quantity, QueryError};
use trimtab_rollout::{Queries, Query, QueryTarget, check_queries};

use crate::findings::Expected::{self, Any, Has, Passed};
use crate::findings::finding;
use crate::registry::Log;
use crate::run::{Run, Summary};

const PROMQL: &str =
    r#"sum(increase(paid{service="{{service}}",release="{{release}}"}[{{window}}]))"#;
const MINUTE: Duration = Duration::from_secs(60);

type QueryResult = Result<[Option<f64>; 2], String>;

/// Runs a rollout, and returns its summary and the queries it issued.
///
/// `respond` builds each query result from noisy `[canary, control]` values near 1.
fn run(must_not_fall: bool, respond: fn([f64; 2]) -> QueryResult) -> (Summary, Vec<QueryTarget>) {
    let query = Query::new(PROMQL, MINUTE, must_not_fall).unwrap();
    let queries = Queries::from([("paid".to_owned(), query)]);
    let plan = Plan {
        queries: vec!["paid".to_owned()],
        if_no_data: IfNoData::Continue,
        ..Plan::default()
    };
    let (mut random, mut requested) = (SmallRng::seed_from_u64(1), Vec::new());
    let run = Run::start(Log::new(&["s"], 3), plan, 0, |_, _| ServiceLoad::default());
    let summary = run.finish(0.0, |run, _| {
        for target in (run.analyzer).due_queries(&run.log.rollout(), &queries, run.log.now()) {
            let values = [(); 2].map(|()| random.random_range(0.7..1.3));
            run.analyzer.add_query_result(&target, respond(values));
            requested.push(target);
        }
        ServiceLoad::default()
    });
    (summary, requested)
}

#[track_caller]
fn assert_outcome(summary: &Summary, state: State, share: u32, expected: Expected) {
    let highest = summary.shares.iter().max();
    assert_eq!(
        (summary.state, highest),
        (state, Some(&share)),
        "{summary:?}"
    );
    assert!(expected.matches(summary), "{summary:?}");
}

#[test]
fn equal_values_pass_and_their_windows_do_not_overlap() {
    let (summary, requested) = run(true, |values| Ok(values.map(Some)));
    assert_outcome(&summary, State::Completed, 100, Passed(&["queries"]));
    assert!(!summary.message.contains("queries"), "{summary:?}");
    assert!(requested.len() >= 10);
    assert!(
        requested
            .windows(2)
            .all(|pair| pair[1].at >= pair[0].at.saturating_add(Duration::from_secs(60)))
    );
    let promql = requested[0].requests.clone().map(|(_, promql)| promql);
    let expected = ["v2", "v1"]
        .map(|group| format!(r#"sum(increase(paid{{service="s",release="{group}"}}[60s]))"#));
    assert_eq!(promql, expected);
}

#[test]
fn query_only_fails_in_its_configured_direction() {
    let falls: fn([f64; 2]) -> QueryResult = |[_, control]| Ok([Some(0.0), Some(control)]);
    let rises: fn([f64; 2]) -> QueryResult =
        |[canary, control]| Ok([Some(3.0 * canary), Some(control)]);
    let is_zero = finding!(Finding::Mean(Mean::ExceedsThreshold(Quantity::Query(name), metric))
        if name == "paid" && metric.canary == Some(0.0));
    let exceeds_threshold = finding!(Finding::Mean(Mean::ExceedsThreshold(Quantity::Query(name), _))
        if name == "paid");
    assert_outcome(&run(true, falls).0, State::RolledBack, 50, Has(is_zero));
    assert_outcome(
        &run(false, rises).0,
        State::RolledBack,
        50,
        Has(exceeds_threshold),
    );
    assert_outcome(&run(false, falls).0, State::Completed, 100, Any);
    assert_outcome(&run(true, rises).0, State::Completed, 100, Any);
}

#[test]
fn query_that_fails_holds_the_rollout_at_a_low_share() {
    let (summary, _) = run(true, |_| Err("no such function".to_owned()));
    let failed = finding!(Finding::NoData(NoData::Query(name, QueryError::Failed(error)))
        if name == "paid" && error == "no such function");
    assert_outcome(&summary, State::Held, 5, Has(failed));
}

#[test]
fn query_that_returns_nothing_does_not_pass() {
    let (summary, _) = run(true, |[_, control]| Ok([None, Some(control)]));
    let is_empty = finding!(Finding::NoData(NoData::Query(name, QueryError::Empty(group)))
        if name == "paid" && group.as_str() == "v2");
    assert_outcome(&summary, State::Held, 50, Has(is_empty));
}

#[test]
fn zero_for_both_releases_passes_only_if_the_value_must_not_rise() {
    let zeros: fn([f64; 2]) -> QueryResult = |_| Ok([Some(0.0); 2]);
    let cannot_fall = finding!(Finding::NoData(NoData::Query(name, QueryError::CannotFall))
        if name == "paid");
    assert_outcome(&run(true, zeros).0, State::Held, 50, Has(cannot_fall));
    assert_outcome(&run(false, zeros).0, State::Completed, 100, Any);
}

#[test]
fn query_without_the_release_or_the_window_is_rejected() {
    for promql in ["up", "up[{{window}}]", "a{{release}}{{window}}{{group}}"] {
        assert!(Query::new(promql, MINUTE, true).is_err(), "{promql}");
    }
    assert!(Query::new(PROMQL, 3 * MINUTE, true).is_err());
}

#[test]
fn bake_that_is_shorter_than_ten_windows_is_rejected() {
    let queries = Queries::from([("paid".to_owned(), Query::new(PROMQL, MINUTE, true).unwrap())]);
    let is_accepted = |bake_seconds| {
        let plan = Plan {
            bake_seconds,
            queries: vec!["paid".to_owned()],
            ..Plan::default()
        };
        check_queries(&plan, &queries).is_ok()
    };
    assert_eq!([599, 600].map(is_accepted), [false, true]);
}
