//! Renders what happened to a rollout, where the traffic is and what to do next.

use trimtab_admin::percent::{Percent, TOTAL_BASIS_POINTS};
use trimtab_proto::v1::{Rollout, RolloutCause, RolloutState, RolloutTarget};

use crate::output::format::format_seconds;
use crate::output::rollout::{
    awaited_step, is_bake, is_failing_since_completion, release, releases, sentences, service,
    state, style,
};
use crate::output::table::{PLAIN, with_command, wrapped};

/// Renders the verdict, with a pointer to the evidence in `rollout status`.
pub(super) fn render(rollout: &Rollout) -> String {
    let traffic = format!("{}. Details:", describe_traffic(rollout));
    let status = format!("trimtab rollout status {}", service(rollout));
    render_outcome(rollout) + &with_command(" ", PLAIN, &traffic, &status) + &render_advice(rollout)
}

/// Renders the verdict at the top of `rollout status`.
pub(super) fn render_for_status(rollout: &Rollout) -> String {
    render_outcome(rollout) + &line(&describe_traffic(rollout)) + &render_advice(rollout)
}

/// Renders the headline, followed by the explanation with each sentence on its own line.
fn render_outcome(rollout: &Rollout) -> String {
    let headline = format!("{} {}", releases(rollout), state(rollout));
    let (first_word, rest) = headline.split_once(' ').unwrap_or_default();
    let headline = wrapped(first_word, PLAIN, rest);
    let style = style(rollout);

    let mut text = format!("{style}{}{style:#}\n", headline.trim_end());
    for sentence in sentences(rollout) {
        text += &line(&capitalize(rollout, sentence));
    }
    text
}

/// Capitalizes a sentence, unless it starts with a name, which is case-sensitive.
fn capitalize(rollout: &Rollout, sentence: &str) -> String {
    let starts_with_name = rollout.targets.iter().any(|target| {
        sentence.starts_with(&target.service) || sentence.starts_with(&target.canary)
    });
    match sentence.split_at_checked(1) {
        Some((first, rest)) if !starts_with_name => first.to_uppercase() + rest,
        _ => sentence.to_owned(),
    }
}

fn describe_traffic(rollout: &Rollout) -> String {
    // An operator may have ended the rollout by sending the traffic to a third release.
    let went_back = rollout.state() == RolloutState::RolledBack
        && rollout.cause() != RolloutCause::Operator
        && rollout.targets.iter().all(|each| each.basis_points == 0);
    if went_back {
        return format!("All traffic went back to {}", controls(rollout, |_| true));
    }

    let describe = |target: &RolloutTarget| {
        let canary = qualified(rollout, target, &target.canary);
        match target.basis_points {
            0 => format!("{canary} has no traffic"),
            TOTAL_BASIS_POINTS => format!("{canary} has all traffic"),
            share => format!(
                "{canary} has {} of traffic",
                Percent::from_basis_points(share)
            ),
        }
    };
    Vec::from_iter(rollout.targets.iter().map(describe)).join(", ")
}

/// Suggests what to do next.
fn render_advice(rollout: &Rollout) -> String {
    let release = release(rollout);
    let update = |purpose, verb| suggest(purpose, &format!("rollout {verb} {release}"));

    match rollout.state() {
        RolloutState::Passed | RolloutState::NotAnalyzed => String::new(),
        RolloutState::Starting | RolloutState::Progressing | RolloutState::Unspecified => {
            render_rollback(rollout)
        }
        RolloutState::Held => update("To continue anyway", "promote") + &render_rollback(rollout),
        RolloutState::Paused if awaited_step(rollout).is_some() => {
            let check = format!("rollout wait {release} --check COMMAND");
            suggest("If the job has exited", &check)
                + &update("To skip this check", "resume")
                + &render_rollback(rollout)
        }
        RolloutState::Paused => update("To continue", "resume") + &render_rollback(rollout),
        RolloutState::Completed if is_failing_since_completion(rollout) => render_rollback(rollout),
        RolloutState::Completed => render_teardown(rollout),
        RolloutState::RolledBack => {
            suggest("To stop its instances", &format!("teardown {release}"))
        }
        RolloutState::TakenOver => {
            let history = format!("history {}", service(rollout));
            suggest("To see the change", &history)
        }
    }
}

/// Suggests a rollback, after a warning if it could do harm.
fn render_rollback(rollout: &Rollout) -> String {
    let rollback = format!("rollback {}", releases(rollout));
    match render_rollback_warning(rollout) {
        Some(warning) => warning + &suggest("To roll back anyway", &rollback),
        None => suggest("To roll back", &rollback),
    }
}

fn render_rollback_warning(rollout: &Rollout) -> Option<String> {
    let too_small = controls(rollout, |target| !target.can_roll_back);
    if !too_small.is_empty() {
        // A fleet without spare machines can only go back gradually, which a rollout doesn't allow.
        let advice = if is_bake(rollout) {
            "Restore its instances first, or use `trimtab shift` to go back in steps"
        } else {
            "Restore its instances first"
        };
        let problem = format!("{too_small} may be too small to take all traffic");
        return Some(line(&problem) + &line(advice));
    }

    let worse = controls(rollout, |target| {
        let analysis = target.analysis.as_ref();
        analysis.is_some_and(|analysis| !analysis.control_problem.is_empty())
    });
    if worse.is_empty() {
        return None;
    }
    Some(line(&format!(
        "Rolling back may be harmful, because {worse} is doing worse"
    )))
}

/// Says when a completed rollout's controls will be torn down, or how to do it.
fn render_teardown(rollout: &Rollout) -> String {
    if let Some(delay) = rollout.teardown_in() {
        let when = if delay.is_zero() {
            "as soon as possible".to_owned()
        } else {
            format!("in {}", format_seconds(delay))
        };
        let controls = controls(rollout, |_| true);
        return line(&format!("{controls} will be torn down {when}"));
    }

    let mut text = String::new();
    if rollout.plan().teardown_after.is_none() {
        // If an operator has since switched back, the old release is serving again.
        let is_replaced = |each: &&RolloutTarget| each.basis_points == TOTAL_BASIS_POINTS;
        let replaced = rollout.targets.iter().filter(is_replaced);
        for target in replaced.filter(|each| each.can_roll_back) {
            for control in &target.controls {
                let teardown = format!("teardown {} {control}", target.service);
                text += &suggest("To stop the old release", &teardown);
            }
        }
    }
    text
}

fn line(text: &str) -> String {
    wrapped(" ", PLAIN, text)
}

fn suggest(purpose: &str, arguments: &str) -> String {
    let command = format!("trimtab {arguments}");
    with_command(" ", PLAIN, &format!("{purpose}:"), &command)
}

/// Lists the selected targets' controls, such as "v41" or "cart v16, catalog v41".
fn controls(rollout: &Rollout, select: impl Fn(&&RolloutTarget) -> bool) -> String {
    let name = |target: &RolloutTarget| qualified(rollout, target, &target.controls.join(" + "));
    Vec::from_iter(rollout.targets.iter().filter(select).map(name)).join(", ")
}

/// Prefixes `groups` with their service if the rollout has several.
fn qualified(rollout: &Rollout, target: &RolloutTarget, groups: &str) -> String {
    match rollout.targets.len() {
        1 => groups.to_owned(),
        _ => format!("{} {groups}", target.service),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::rollout;

    fn plain(rollout: &Rollout) -> String {
        anstream::adapter::strip_str(&render(rollout)).to_string()
    }

    fn held() -> Rollout {
        let mut held = rollout();
        held.set_state(RolloutState::Held);
        held.message = "v42 is slow. Not rolling back because --report-only is set".into();
        held
    }

    #[test]
    fn held_rollout_has_its_cause_first_and_both_choices_last() {
        assert_eq!(
            plain(&held()),
            "\
catalog v42 held at 25%
  v42 is slow
  Not rolling back because --report-only is set
  v42 has 25% of traffic. Details: trimtab rollout status catalog
  To continue anyway: trimtab rollout promote catalog v42
  To roll back: trimtab rollback catalog v42
"
        );
    }

    #[test]
    fn rollback_to_a_small_release_comes_with_a_warning() {
        let mut held = held();
        held.targets[0].can_roll_back = false;
        let warning = "  v41 may be too small to take all traffic\n  Restore its instances first";
        let rollback = "  To roll back anyway: trimtab rollback catalog v42\n";
        let shown = plain(&held);
        assert!(
            shown.ends_with(&format!("{warning}\n{rollback}")),
            "{shown}"
        );

        held.plan.as_mut().unwrap().is_bake = true;
        let shown = plain(&held);
        let end = format!("{warning}, or use `trimtab shift` to go back in steps\n{rollback}");
        assert!(shown.ends_with(&end), "{shown}");
    }

    #[test]
    fn rollback_names_every_service() {
        let mut held = held();
        held.targets.push(RolloutTarget {
            service: "cart".into(),
            ..held.targets[0].clone()
        });
        let shown = plain(&held);
        assert!(
            shown.ends_with("rollback catalog=v42 cart=v42\n"),
            "{shown}"
        );
    }

    #[test]
    fn old_release_is_not_offered_for_teardown_once_it_serves_again() {
        let mut completed = rollout();
        completed.set_state(RolloutState::Completed);
        completed.targets[0].basis_points = TOTAL_BASIS_POINTS;
        assert!(plain(&completed).contains("trimtab teardown catalog v41"));

        completed.targets[0].basis_points = 0;
        assert!(!plain(&completed).contains("teardown"));
    }

    #[test]
    fn traffic_is_only_said_to_be_back_after_an_automatic_rollback() {
        let mut ended = rollout();
        ended.set_state(RolloutState::RolledBack);
        ended.set_cause(RolloutCause::Analysis);
        ended.targets[0].basis_points = 0;
        assert_eq!(describe_traffic(&ended), "All traffic went back to v41");

        ended.set_cause(RolloutCause::Operator);
        assert_eq!(describe_traffic(&ended), "v42 has no traffic");
    }

    #[test]
    fn step_that_waits_shows_no_countdown() {
        let mut waiting = rollout();
        waiting.message = "there is no baseline".into();
        let shown = plain(&waiting);
        let start = "catalog v42 at 25%, can't advance yet\n  There is no baseline\n";
        assert!(shown.starts_with(start), "{shown}");
    }

    #[test]
    fn headline_shows_step_back() {
        let mut rollout = rollout();
        (rollout.step, rollout.stepped_back_from_basis_points) = (Some(0), Some(5_000));
        let shown = plain(&rollout);
        let headline = "catalog v42 stepped back from 50% to 1%\n";
        assert!(shown.starts_with(headline), "{shown}");

        rollout.set_state(RolloutState::RolledBack);
        let shown = plain(&rollout);
        let headline = "catalog v42 rolled back from 50%,";
        assert!(shown.starts_with(headline), "{shown}");
    }
}
