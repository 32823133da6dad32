//! Builds the command lines that start a release's analysis, or start it again.

use trimtab_proto::v1::Action;
use trimtab_registry::command::{Change, Command, NewCanary, StartRollout};
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{IfHeld, IfNoData, Plan, Rollout};
use trimtab_registry::state::Registry;

use super::Release;

/// Returns the command for a default bake of `release`, if it would be accepted.
pub(super) fn bake(registry: &Registry, release: &Release<'_>) -> Option<Action> {
    let canary = NewCanary {
        service: release.service.name().clone(),
        group: release.group.clone(),
    };
    let plan = Plan {
        is_bake: true,
        ..Plan::default()
    };
    offer(registry, vec![canary], plan, false)
}

/// Returns the command that restarts `rollout` with `--if-no-data continue` and its other options
/// unchanged, if it would be accepted.
pub(super) fn without_data(registry: &Registry, rollout: &Rollout) -> Option<Action> {
    // The CLI can't start a revert, and starting over would send the traffic back to the control.
    if rollout.plan.is_revert {
        return None;
    }

    let mut plan = Plan {
        if_no_data: IfNoData::Continue,
        ..rollout.plan.clone()
    };
    if plan.is_bake {
        // The registry derives these from the bake's share and duration.
        let default = Plan::default();
        (plan.steps, plan.step_seconds) = (default.steps, default.step_seconds);
    }

    let canaries = rollout.canaries.iter().map(|canary| NewCanary {
        service: canary.service.clone(),
        group: canary.group.clone(),
    });
    offer(registry, canaries.collect(), plan, true)
}

fn offer(
    registry: &Registry,
    canaries: Vec<NewCanary>,
    plan: Plan,
    restart: bool,
) -> Option<Action> {
    let request = StartRollout {
        canaries,
        plan,
        restart,
        change: Change::default(),
    };
    let line = command_line(&request);
    registry.plan(&Command::StartRollout(request)).ok()?;
    Some(Action::command(line))
}

fn command_line(request: &StartRollout) -> String {
    let verb = if request.plan.is_bake {
        "bake"
    } else {
        "rollout start"
    };
    let separator = if request.canaries.len() == 1 {
        ' '
    } else {
        '='
    };

    let mut words = vec![format!("trimtab {verb}")];
    for NewCanary { service, group } in &request.canaries {
        words.push(format!("{service}{separator}{group}"));
    }
    words.extend(request.restart.then(|| "--restart".to_owned()));
    words.extend(flags(&request.plan));
    words.join(" ")
}

/// Returns the flags for the options that differ from the defaults.
fn flags(plan: &Plan) -> Vec<String> {
    // Name every field, so that a new option can't be forgotten.
    let Plan {
        steps,
        step_seconds,
        bake_seconds,
        pause_at,
        pause_for_checks,
        check_timeout_seconds,
        thresholds,
        if_held,
        if_no_data,
        report_only,
        ignore,
        queries,
        allow_bypass,
        teardown_after_seconds,
        is_bake,
        is_revert: _,
    } = plan;
    let default = Plan::default();
    let shares = |shares: &[u32]| {
        let percents: Vec<_> = shares
            .iter()
            .map(|share| format!("{}%", percent(*share)))
            .collect();
        percents.join(",")
    };
    let bake = if *is_bake { "--for" } else { "--bake" };

    let options = [
        (
            *if_no_data == IfNoData::Continue,
            "--if-no-data continue".to_owned(),
        ),
        (
            *steps != default.steps,
            format!("--steps {}", shares(steps)),
        ),
        (
            *step_seconds != default.step_seconds,
            format!("--step-time {}", duration(*step_seconds)),
        ),
        (
            *bake_seconds != default.bake_seconds,
            format!("{bake} {}", duration(*bake_seconds)),
        ),
        (
            !pause_at.is_empty(),
            format!("--pause-at {}", shares(pause_at)),
        ),
        (
            *if_held == IfHeld::RollBack,
            "--if-held rollback".to_owned(),
        ),
        (*report_only, "--report-only".to_owned()),
        (*allow_bypass, "--allow-bypass".to_owned()),
        (*pause_for_checks, "--check COMMAND".to_owned()),
        (
            *pause_for_checks && *check_timeout_seconds != default.check_timeout_seconds,
            format!("--check-timeout {}", duration(*check_timeout_seconds)),
        ),
    ];

    let mut flags: Vec<_> = options
        .into_iter()
        .filter_map(|(is_set, flag)| is_set.then_some(flag))
        .collect();
    flags.extend(
        teardown_after_seconds.map(|seconds| format!("--teardown-after {}", duration(seconds))),
    );
    flags.extend(
        thresholds
            .iter()
            .map(|threshold| format!("--threshold {threshold}")),
    );
    flags.extend(
        ignore
            .iter()
            .map(|rule| format!("--ignore {}", quoted(&rule.to_string()))),
    );
    flags.extend(
        queries
            .iter()
            .map(|name| format!("--query {}", quoted(name))),
    );
    flags
}

fn duration(seconds: u32) -> String {
    match seconds % 60 {
        0 => format!("{}m", seconds / 60),
        _ => format!("{seconds}s"),
    }
}

/// Quotes a word for a POSIX shell, if necessary.
fn quoted(word: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "-_".contains(character);
    if word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
