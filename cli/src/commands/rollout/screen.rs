//! Renders a rollout's steps and canary analysis below its verdict.

use std::fmt::Write;

use trimtab_admin::percent::{Percent, TOTAL_BASIS_POINTS};
use trimtab_proto::v1::{Rollout, RolloutState};

use super::verdict;
use crate::output::format::{author, format_age};
use crate::output::rollout::{description, is_bake, noun};
use crate::output::table::{DIM, NOTICE, wrapped};

use self::analysis::Detail;

pub(super) mod analysis;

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
    if rollout.state() != RolloutState::Completed || rollout.status().problem.is_empty() {
        for target in &rollout.targets {
            text += &analysis::render(rollout, target, detail);
        }
    }

    text + &render_warnings(rollout)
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

/// Renders the plan's steps, with the current one in brackets.
fn render_steps(rollout: &Rollout) -> String {
    if is_bake(rollout) {
        return String::new();
    }

    let steps = &rollout.plan().steps_basis_points;
    let current = rollout.step.map(|step| step as usize);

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

fn render_warnings(rollout: &Rollout) -> String {
    rollout
        .warnings
        .iter()
        .map(|warning| wrapped("warning:", NOTICE, warning))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::table::WIDTH;
    use crate::testing::rollout;

    fn plain(rollout: &Rollout) -> String {
        anstream::adapter::strip_str(&render(rollout, false, Detail::Relevant)).to_string()
    }

    #[test]
    fn progressing_rollout_shows_its_step_and_its_signals() {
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
    fn failing_completed_rollout_shows_no_passes() {
        let mut rollout = rollout();
        rollout.set_state(RolloutState::Completed);
        assert!(plain(&rollout).contains("pass:"));

        rollout.status.as_mut().unwrap().problem = "catalog is degraded".into();
        assert!(!plain(&rollout).contains("pass:"));
    }

    #[test]
    fn every_line_fits_the_terminal() {
        let mut rollout = rollout();
        rollout.targets[0].canary = "v42-2026-12-23-build-4711".into();
        rollout.targets[0].controls = vec!["v41-2026-12-22-build-4710".into(); 2];
        rollout.targets.push(rollout.targets[0].clone());
        let reason = "the canary is slower than the limit. ".repeat(4);
        rollout.status.as_mut().unwrap().reasons = vec![reason];
        let shown = plain(&rollout);
        // Commands are never wrapped, so that they can be pasted.
        let is_command = |line: &&str| line.trim_start().starts_with("trimtab ");
        let prose = shown.lines().filter(|line| !is_command(line));
        let widest = prose.map(|line| line.chars().count()).max();
        assert!(widest <= Some(WIDTH), "{shown}");
    }
}
