//! Renders a rollout's steps and canary analysis below its verdict.

use std::fmt::Write;

use trimtab_admin::percent::{Percent, TOTAL_BASIS_POINTS};
use trimtab_proto::v1::{Rollout, RolloutState, SignalVerdict};

use super::verdict;
use crate::output::format::{author, format_age};
use crate::output::rollout::{description, has_ended, is_bake, is_failing_since_completion, noun};
use crate::output::table::{DIM, NOTICE, PLAIN, wrapped};

use self::analysis::Detail;

pub(super) mod analysis;

/// Maximum lines of `--check` output to show. JSON output includes everything the registry stored.
const OUTPUT_LINES_MAX: usize = 10;

/// Renders `rollout status`.
///
/// `uses_tls` is whether this command connects over TLS, which affects how the author is shown.
pub(super) fn render(rollout: &Rollout, uses_tls: bool, detail: Detail) -> String {
    let mut text = verdict::render_for_status(rollout) + "\n";
    let author = author(uses_tls, &rollout.identity, &rollout.actor, &rollout.reason);
    let started = format!("started {}{author}", format_age(rollout.started_at()));
    text += &wrapped(&format!("{} {}:", noun(rollout), rollout.id), DIM, &started);

    text += &render_steps(rollout);
    // A completed rollout shows its bake's verdicts, which would contradict a current problem.
    if !is_failing_since_completion(rollout) {
        for target in &rollout.targets {
            text += &analysis::render(rollout, target, detail);
        }
    }
    text += &render_check_output(rollout);

    if rollout.can_step_back {
        let when = "automatic if the whole service degrades within an hour and before teardown";
        text += &wrapped("step back:", PLAIN, when);
    }
    text + &render_evidence(rollout) + &render_warnings(rollout)
}

/// Renders the result of a change. Dry runs omit the suggested commands, since the state shown is
/// hypothetical.
pub(super) fn render_change(rollout: &Rollout, dry_run: bool) -> String {
    let text = if dry_run {
        wrapped("would be:", NOTICE, &description(rollout)) + &render_steps(rollout)
    } else {
        verdict::render(rollout)
    };
    text + &render_warnings(rollout)
}

/// Renders the tail of the latest `--check` output.
fn render_check_output(rollout: &Rollout) -> String {
    if rollout.check_output.trim().is_empty() {
        return String::new();
    }

    let mut text = format!("{DIM}last lines of --check output:{DIM:#}\n");
    let lines: Vec<&str> = rollout.check_output.lines().collect();
    for line in &lines[lines.len().saturating_sub(OUTPUT_LINES_MAX)..] {
        let _ = writeln!(text, "  | {line}");
    }
    text
}

/// Renders the plan's steps, with the current one in brackets.
fn render_steps(rollout: &Rollout) -> String {
    if is_bake(rollout) {
        return String::new();
    }

    let steps = &rollout.plan().steps_basis_points;
    let current = match rollout.state() {
        RolloutState::Completed => Some(steps.len()),
        _ => rollout.step.map(|step| step as usize),
    };

    let mut text = String::new();
    for (index, share) in steps.iter().chain([&TOTAL_BASIS_POINTS]).enumerate() {
        let share = Percent::from_basis_points(*share);
        let _ = if current == Some(index) {
            write!(text, "[{share}] ")
        } else {
            write!(text, "{share} ")
        };
    }
    wrapped("steps:", DIM, &text)
}

/// Shows how close the canary is to being rolled back.
fn render_evidence(rollout: &Rollout) -> String {
    // A step back resets the figure, which would then seem to deny the problem that caused it.
    let has_stepped_back = rollout.stepped_back_from_basis_points.is_some();
    if has_ended(rollout) || rollout.step.is_none() || has_stepped_back {
        return String::new();
    }

    // Hide the evidence figure (how close the canary is to a rollback) if any signal is failing.
    // The figure is based only on error counts, so it can be low while a signal that compares means
    // fails, and the screen would then contradict itself.
    let has_failed_signal = rollout
        .targets
        .iter()
        .flat_map(|target| &target.analysis)
        .flat_map(|analysis| &analysis.signals)
        .any(|signal| signal.verdict() == SignalVerdict::Fail);
    // Also hide the figure once the canaries receive all traffic, since the controls then have no
    // requests to compare against.
    let canaries_have_all_traffic = rollout
        .targets
        .iter()
        .all(|target| target.basis_points == TOTAL_BASIS_POINTS);
    if has_failed_signal || canaries_have_all_traffic {
        return String::new();
    }
    wrapped("evidence:", PLAIN, &format_evidence(rollout))
}

fn format_evidence(rollout: &Rollout) -> String {
    let mut analyses = rollout.targets.iter().flat_map(|target| &target.analysis);
    let has_requests = analyses.any(|analysis| analysis.canary_requests > 0);
    let result = if rollout.plan().report_only {
        "hold (--report-only)"
    } else {
        "roll back"
    };
    match rollout.evidence_percent {
        // Without any traffic, "0%" would be mistaken for a good result.
        0 if !has_requests => {
            "unknown: no canary requests have been analyzed in this step".to_owned()
        }
        percent => {
            format!("{percent}% of what is needed to confirm a higher error rate and {result}")
        }
    }
}

fn render_warnings(rollout: &Rollout) -> String {
    rollout
        .warnings
        .iter()
        .map(|warning| wrapped("warning:", NOTICE, warning))
        .collect()
}

#[cfg(test)]
mod tests {
    use trimtab_proto::v1::RolloutCause;

    use super::*;
    use crate::output::table::WIDTH;
    use crate::testing::rollout;

    fn plain(rollout: &Rollout) -> String {
        anstream::adapter::strip_str(&render(rollout, false, Detail::Relevant)).to_string()
    }

    #[test]
    fn progressing_rollout_shows_its_step_and_its_evidence() {
        assert_eq!(
            plain(&rollout()),
            "\
catalog v42 at 25%, next 50% in 18 s
  v42 has 25% of traffic
  To roll back: trimtab rollback catalog v42

rollout 8790: started 3 min ago by anna: release 42
steps: 1% 5% [25%] 50% 90% 100%
pass: error-rate, latency
skipped: service
evidence: 0% of what is needed to confirm a higher error rate and roll back
"
        );
    }

    #[test]
    fn full_detail_shows_all_values_and_a_separate_service_table() {
        let shown = render(&rollout(), false, Detail::All);
        let tables = "\
SIGNAL      VERDICT  AT 25%        v42    v41  THRESHOLD
error-rate  pass     error rate  0.12%  0.09%      0.20%
latency     pass     mean        21 ms  20 ms      40 ms
                     p95         58 ms  54 ms      81 ms
SIGNAL   VERDICT  AT 25%  ALL REQUESTS  BASELINE  THRESHOLD
service  skipped
service: there is no baseline
";
        let shown = anstream::adapter::strip_str(&shown).to_string();
        assert!(shown.contains(tables), "{shown}");
    }

    #[test]
    fn failing_completed_rollout_shows_no_passes_or_teardown() {
        let mut rollout = rollout();
        rollout.set_state(RolloutState::Completed);
        rollout.can_step_back = true;
        rollout.targets[0].basis_points = TOTAL_BASIS_POINTS;
        assert!(plain(&rollout).contains("trimtab teardown"));

        rollout.set_cause(RolloutCause::ServiceWorse);
        let shown = plain(&rollout);
        assert!(shown.contains("trimtab rollback"), "{shown}");
        assert!(
            !shown.contains("trimtab teardown") && !shown.contains("pass:"),
            "{shown}"
        );
    }

    #[test]
    fn every_line_fits_the_terminal() {
        let mut rollout = rollout();
        rollout.targets[0].canary = "v42-2026-12-23-build-4711".into();
        rollout.targets[0].controls = vec!["v41-2026-12-22-build-4710".into(); 2];
        rollout.targets.push(rollout.targets[0].clone());
        rollout.message = "the canary is slower than the limit. ".repeat(4);
        let shown = plain(&rollout);
        // Commands are never wrapped, so that they can be pasted.
        let is_command = |line: &&str| line.trim_start().starts_with("trimtab ");
        let prose = shown.lines().filter(|line| !is_command(line));
        let widest = prose.map(|line| line.chars().count()).max();
        assert!(widest <= Some(WIDTH), "{shown}");
    }
}
