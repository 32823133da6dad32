//! Renders a rollout's state, steps, canary analysis and suggested commands.

use std::fmt::Write;

use trimtab_admin::percent::{Percent, TOTAL_BASIS_POINTS};
use trimtab_proto::v1::{Rollout, RolloutCause, RolloutState, RolloutTarget, SignalVerdict};

use crate::output::format::{author, format_age, format_seconds};
use crate::output::rollout::{
    awaited_step, description, has_ended, is_at_starting_share, is_bake, noun, release, service,
    style,
};
use crate::output::table::{DIM, NOTICE, PLAIN, wrapped};

use self::analysis::Detail;

pub(super) mod analysis;

/// Maximum lines of `--check` output to show. JSON output includes everything the registry stored.
const OUTPUT_LINES_MAX: usize = 10;

/// Renders a rollout, with values only for failing and inconclusive signals.
///
/// `uses_tls` is whether this command connects over TLS, which affects how the author is shown.
pub(super) fn render(rollout: &Rollout, uses_tls: bool) -> String {
    render_with_detail(rollout, uses_tls, Detail::Relevant)
}

pub(super) fn render_with_detail(rollout: &Rollout, uses_tls: bool, detail: Detail) -> String {
    let mut text = render_headline(rollout);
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
    text + &render_safety(rollout) + &render_warnings(rollout) + &render_suggestions(rollout)
}

fn is_failing_since_completion(rollout: &Rollout) -> bool {
    rollout.can_step_back && rollout.cause() == RolloutCause::ServiceWorse
}

/// Renders the result of a change. Dry runs omit the suggested commands, since the state shown is
/// hypothetical.
pub(super) fn render_change(rollout: &Rollout, dry_run: bool, uses_tls: bool) -> String {
    if dry_run {
        wrapped("would be:", NOTICE, &description(rollout))
            + &render_steps(rollout)
            + &render_warnings(rollout)
    } else {
        render(rollout, uses_tls)
    }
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

fn render_headline(rollout: &Rollout) -> String {
    let label = match rollout.targets.as_slice() {
        [only] => format!("{}:", only.service),
        several => format!("{} services:", several.len()),
    };
    wrapped(&label, style(rollout), &description(rollout))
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

/// Renders the scheduled teardown, if any. Otherwise, shows how close the canary is to being rolled
/// back, and whether a rollback would be safe.
fn render_safety(rollout: &Rollout) -> String {
    if let Some(delay) = rollout.teardown_in() {
        let when = if delay.is_zero() {
            "as soon as possible".to_owned()
        } else {
            format!("in {}", format_seconds(delay))
        };
        let teardown = format!("{} {when}", format_controls(rollout, |_| true));
        return wrapped("teardown:", PLAIN, &teardown);
    }
    if has_ended(rollout) || rollout.step.is_none() {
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
        return render_rollback_safety(rollout);
    }
    wrapped("evidence:", PLAIN, &format_evidence(rollout)) + &render_rollback_safety(rollout)
}

/// Describes whether the controls can safely take back all traffic.
fn render_rollback_safety(rollout: &Rollout) -> String {
    let too_small = format_controls(rollout, |target| !target.can_roll_back);
    if !too_small.is_empty() {
        let message = format!("{too_small} cannot handle all traffic: too few ready instances");
        return wrapped("rollback:", NOTICE, &message);
    }

    let is_control_degraded = rollout
        .targets
        .iter()
        .flat_map(|target| &target.analysis)
        .any(|analysis| !analysis.control_problem.is_empty());
    if is_control_degraded {
        return wrapped(
            "rollback:",
            NOTICE,
            "may be harmful, because the control is worse than the canary",
        );
    }

    let message = format!(
        "{} has enough ready instances for all traffic",
        format_controls(rollout, |_| true)
    );
    wrapped("rollback:", PLAIN, &message)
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

/// Lists the selected targets' controls, such as "v41" or "v16 of cart, v41 of catalog".
fn format_controls(rollout: &Rollout, select: impl Fn(&&RolloutTarget) -> bool) -> String {
    let name = |target: &RolloutTarget| {
        let controls = target.controls.join(" + ");
        if rollout.targets.len() == 1 {
            controls
        } else {
            format!("{controls} of {}", target.service)
        }
    };
    let names: Vec<String> = rollout.targets.iter().filter(select).map(name).collect();
    names.join(", ")
}

fn render_warnings(rollout: &Rollout) -> String {
    rollout
        .warnings
        .iter()
        .map(|warning| wrapped("warning:", NOTICE, warning))
        .collect()
}

/// A command that the operator may want to run next.
struct Suggestion {
    /// The arguments to `trimtab`.
    command: String,
    purpose: &'static str,
}

impl Suggestion {
    fn new(command: String, purpose: &'static str) -> Self {
        Self { command, purpose }
    }
}

fn render_suggestions(rollout: &Rollout) -> String {
    let suggestions = suggestions(rollout);
    let widths = suggestions
        .iter()
        .map(|suggestion| suggestion.command.chars().count());
    let width = widths.max().unwrap_or_default();

    let mut text = String::new();
    for Suggestion { command, purpose } in suggestions {
        let _ = writeln!(text, "  trimtab {command:width$}  {DIM}{purpose}{DIM:#}");
    }
    text
}

/// Returns suggestions for the rollout's current state.
fn suggestions(rollout: &Rollout) -> Vec<Suggestion> {
    let service = service(rollout);
    let release = release(rollout);
    let suggest =
        |verb: &str, purpose| Suggestion::new(format!("rollout {verb} {release}"), purpose);
    let can_roll_back = rollout.targets.iter().all(|target| target.can_roll_back);
    let abort = if can_roll_back {
        suggest("abort", "to roll back")
    } else {
        suggest("abort", "to roll back, after scaling up")
    };

    match rollout.state() {
        RolloutState::Passed | RolloutState::NotAnalyzed => Vec::new(),
        RolloutState::Held if is_at_starting_share(rollout) => {
            vec![suggest("promote", "to accept it without a verdict"), abort]
        }
        RolloutState::Starting | RolloutState::Unspecified => vec![abort],
        RolloutState::Progressing => vec![suggest("pause", "to stay at this step"), abort],
        RolloutState::Paused if awaited_step(rollout).is_some() => {
            let check = format!("rollout wait {release} --check COMMAND");
            let resume = suggest("resume", "to skip this check");
            vec![
                Suggestion::new(check, "if the deploy job has exited"),
                resume,
                abort,
            ]
        }
        RolloutState::Paused => vec![suggest("resume", "to continue"), abort],
        RolloutState::Held => vec![suggest("promote", "to advance anyway"), abort],
        RolloutState::Completed if can_roll_back => {
            let mut commands = suggest_teardowns(rollout);
            commands.push(abort);
            commands
        }
        RolloutState::Completed => Vec::new(),
        RolloutState::RolledBack => vec![Suggestion::new(
            format!("teardown {release}"),
            "to stop its instances",
        )],
        RolloutState::TakenOver => vec![Suggestion::new(
            format!("history {service}"),
            "to see the change",
        )],
    }
}

/// Suggests a teardown for each control, unless it's automatic or the control may be needed.
fn suggest_teardowns(rollout: &Rollout) -> Vec<Suggestion> {
    if rollout.plan().teardown_after.is_some() || is_failing_since_completion(rollout) {
        return Vec::new();
    }

    let mut commands = Vec::new();
    for target in &rollout.targets {
        for control in &target.controls {
            let command = format!("teardown {} {control}", target.service);
            commands.push(Suggestion::new(command, "to stop the old release"));
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::table::WIDTH;
    use crate::testing::rollout;

    fn plain(rollout: &Rollout) -> String {
        anstream::adapter::strip_str(&render(rollout, false)).to_string()
    }

    #[test]
    fn progressing_rollout_shows_its_step_and_its_evidence() {
        assert_eq!(
            plain(&rollout()),
            "\
catalog: v42 at 25%, next 50% in 18 s
rollout 8790: started 3 min ago by anna: release 42
steps: 1% 5% [25%] 50% 90% 100%
pass: error-rate, latency
skipped: service
evidence: 0% of what is needed to confirm a higher error rate and roll back
rollback: v41 has enough ready instances for all traffic
  trimtab rollout pause catalog v42  to stay at this step
  trimtab rollout abort catalog v42  to roll back
"
        );
    }

    #[test]
    fn full_detail_shows_all_values_and_a_separate_service_table() {
        let shown = render_with_detail(&rollout(), false, Detail::All);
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
    fn step_that_waits_shows_no_countdown() {
        let mut waiting = rollout();
        waiting.message = "v42 is slow".into();
        let shown = plain(&waiting);
        assert!(
            shown.starts_with("catalog: v42 waiting at 25%: v42 is slow\n"),
            "{shown}"
        );
    }

    #[test]
    fn held_rollout_has_its_cause_first_and_both_choices_last() {
        let mut held = rollout();
        held.set_state(RolloutState::Held);
        held.message = "p50 is 31 ms, v41 20 ms".into();
        held.targets[0].can_roll_back = false;
        let shown = plain(&held);
        let headline = "catalog: v42 HELD at 25%: p50 is 31 ms, v41 20 ms\n";
        assert!(shown.starts_with(headline), "{shown}");
        let end = "\
rollback: v41 cannot handle all traffic: too few ready instances
  trimtab rollout promote catalog v42  to advance anyway
  trimtab rollout abort catalog v42    to roll back, after scaling up
";
        assert!(shown.ends_with(end), "{shown}");
    }

    #[test]
    fn headline_shows_step_back() {
        let mut rollout = rollout();
        (rollout.step, rollout.stepped_back_from_basis_points) = (Some(0), Some(5_000));
        let shown = plain(&rollout);
        assert!(
            shown.starts_with("catalog: v42 STEPPED BACK from 50%, now at 1%\n"),
            "{shown}"
        );
    }

    #[test]
    fn failing_completed_rollout_shows_no_passes_or_teardown() {
        let mut rollout = rollout();
        rollout.set_state(RolloutState::Completed);
        rollout.can_step_back = true;
        assert!(plain(&rollout).contains("trimtab teardown"));

        rollout.set_cause(RolloutCause::ServiceWorse);
        let shown = plain(&rollout);
        assert!(shown.contains("trimtab rollout abort"), "{shown}");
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
        let widest = shown.lines().map(|line| line.chars().count()).max();
        assert!(widest <= Some(WIDTH), "{shown}");
    }
}
