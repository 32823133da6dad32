//! Compares the README's deploy script with a rollout, on the same services.

use trimtab_registry::rollout::Plan;

use super::Measure::{Fraction, Median};
use super::outcome::{Outcome, run_plan};
use super::service::Service;
use super::{Rollout, Row};
use crate::registry::bake_for;

pub(super) const TABLE_HEADER: &str =
    "| Outcome | Services | Rollout | Script |\n|---|--:|--:|--:|\n";

#[rustfmt::skip]
const ROWS: &[Row] = &[
    Row("A step back or rollback does lasting harm", |_| true, Fraction(|outcome| outcome.harmful_move.is_some())),
    Row("Nothing is broken, but the job is held", Rollout::is_fault_free, Fraction(is_job_held)),
    Row("The same, below 1 req/s", |run| run.is_fault_free() && run.service.requests_per_second < 1.0, Fraction(is_job_held)),
    Row("The same, at 1 req/s or more", |run| run.is_fault_free() && run.service.requests_per_second >= 1.0, Fraction(is_job_held)),
    Row("A healthy release is rolled back, whatever else is broken", Rollout::has_healthy_release, Fraction(Outcome::is_rolled_back)),
    Row("Error rate of 30% or more: reaches 100%", |run| run.has_error_rate(0.3..2.0), Fraction(Outcome::has_shipped)),
    Row("Error rate of 30% or more: median requests harmed", |run| run.has_error_rate(0.3..2.0), Median(|outcome| Some(outcome.avoidable_harm))),
    Row("Error rate of 2% to 30%: reaches 100%", |run| run.has_error_rate(0.02..0.3), Fraction(Outcome::has_shipped)),
    Row("Slow release: reaches 100%", Rollout::is_slow, Fraction(Outcome::has_shipped)),
    Row("Overloads a shared dependency: still doing harm", Rollout::overloads_dependency, Fraction(|outcome| outcome.is_still_harmful)),
    Row("Release goes bad later: still doing harm", Rollout::breaks_later, Fraction(|outcome| outcome.is_still_harmful)),
    Row("The old release breaks: the new one reaches 100%", Rollout::has_broken_control, Fraction(Outcome::has_shipped)),
];

/// A rollout's job ends when the release ships, but the script also waits for its second bake.
fn is_job_held(outcome: &Outcome) -> bool {
    let summary = &outcome.summary;
    summary.held_at.is_some() && (outcome.is_script || !outcome.has_shipped_without_a_hold())
}

pub(super) fn harmful_moves(runs: &[Rollout]) -> usize {
    runs.iter()
        .filter(|run| run.outcome.harmful_move.is_some())
        .count()
}

pub(super) fn table(rollouts: &[Rollout], scripts: &[Rollout]) -> String {
    let line = |Row(name, applies_to, measure): &Row| {
        let (rollouts, scripts): (Vec<_>, Vec<_>) = rollouts
            .iter()
            .zip(scripts)
            .filter(|(rollout, script)| applies_to(rollout) && applies_to(script))
            .map(|(rollout, script)| (&rollout.outcome, &script.outcome))
            .unzip();
        format!(
            "| {name} | {} | {} | {} |",
            rollouts.len(),
            measure.cell(&rollouts),
            measure.cell(&scripts)
        )
    };
    ROWS.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[test]
fn low_traffic_canary_does_not_step_back_onto_a_failing_control() {
    for (seed, plan) in [
        (253, bake_for(600)),
        (293, bake_for(600)),
        (253, Plan::default()),
    ] {
        let outcome = run_plan(&Service::draw(seed), seed, plan);
        assert_eq!(outcome.harmful_move, None, "{seed}: {outcome:?}");
    }
}
