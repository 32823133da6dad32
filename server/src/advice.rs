//! Renders suggested next steps as command lines and console actions.

use trimtab_proto::v1::{Action, ActionKind};
use trimtab_registry::notice::{NextStep, Notice, Verb};

/// Returns the action for `verb`, where `target` is a group, instance or namespace.
///
/// An empty name is replaced by a placeholder such as `GROUP`. The console can't run an action that
/// has a placeholder, so it's returned as a plain command line.
pub(crate) fn action(verb: Verb, service: &str, target: &str) -> Action {
    let name = or_placeholder(service, "SERVICE");
    let group = or_placeholder(target, "GROUP");
    let instance = or_placeholder(target, "ID");
    let namespace = or_placeholder(target, "SOURCE/NAMESPACE");

    let (kind, args) = match verb {
        Verb::Status => (ActionKind::ShowService, format!("status {name}")),
        Verb::ListServices => (ActionKind::Command, "services".to_owned()),
        Verb::ListInstances => (ActionKind::Command, format!("resolve {name}")),
        Verb::History => (ActionKind::Command, format!("history {name}")),
        Verb::Bake => (ActionKind::Command, format!("bake {name} {group}")),
        Verb::Shift => (
            ActionKind::Command,
            format!("shift {name} GROUP=PERCENT..."),
        ),
        Verb::Switch => (ActionKind::Switch, format!("switch {name} {group}")),
        Verb::Redeploy => (
            ActionKind::Command,
            format!("switch {name} {group} --redeploy"),
        ),
        Verb::Rollback => (ActionKind::Rollback, format!("rollback {name} {group}")),
        Verb::RestoreRoute => (
            ActionKind::Command,
            format!("rollback {name} --to REVISION"),
        ),
        Verb::Teardown => (ActionKind::Command, format!("teardown {name} {group}")),
        Verb::ForgetUnused => (ActionKind::Command, "forget --unused-for 30d".to_owned()),
        Verb::Drain => (
            ActionKind::Drain,
            format!("instance drain {name} {instance}"),
        ),
        Verb::Undrain => (
            ActionKind::Undrain,
            format!("instance undrain {name} {instance}"),
        ),
        Verb::ListRollouts => (ActionKind::Command, "rollout status".to_owned()),
        Verb::RolloutStatus => (ActionKind::ShowService, format!("rollout status {name}")),
        Verb::StartRollout => (
            ActionKind::StartRollout,
            format!("rollout start {name} {group}"),
        ),
        Verb::Promote => (
            ActionKind::Promote,
            format!("rollout promote {name} {group}"),
        ),
        Verb::PromoteAll => (
            ActionKind::PromoteAll,
            format!("rollout promote {name} {group} --all"),
        ),
        Verb::ListSources => (ActionKind::Command, "source list".to_owned()),
        Verb::AllowSource => (
            ActionKind::Command,
            format!("source allow {name} {namespace}"),
        ),
        Verb::DenySource => (
            ActionKind::Command,
            format!("source deny {name} {namespace}"),
        ),
        Verb::RestoreIdentity => (ActionKind::Command, "auth restore IDENTITY".to_owned()),
        Verb::ClusterStatus => (ActionKind::Command, "cluster status".to_owned()),
    };
    let line = format!("trimtab {args}");

    let needs_target = kind != ActionKind::ShowService;
    let has_placeholder = service.is_empty() || (needs_target && target.is_empty());
    if kind == ActionKind::Command || has_placeholder {
        return command(line);
    }
    Action {
        kind: kind.into(),
        service: service.to_owned(),
        target: target.to_owned(),
        command: line,
    }
}

/// Returns an action that is shown as a command line rather than a console button.
pub(crate) fn command(line: String) -> Action {
    Action {
        kind: ActionKind::Command.into(),
        command: line,
        ..Action::default()
    }
}

pub(crate) fn actions(notice: &Notice) -> Vec<Action> {
    notice.next_steps.iter().map(step_action).collect()
}

/// Formats a notice, followed by the purpose and command line of each next step.
pub(crate) fn text(notice: &Notice) -> String {
    let mut text = notice.text.clone();
    for step in &notice.next_steps {
        text += &format!(". {}: `{}`", step.purpose, step_action(step));
    }
    text
}

/// Formats the state machine's warnings and appends `others`.
pub(crate) fn warnings(
    notices: &[Notice],
    others: impl IntoIterator<Item = String>,
) -> Vec<String> {
    notices.iter().map(text).chain(others).collect()
}

fn or_placeholder<'a>(name: &'a str, placeholder: &'a str) -> &'a str {
    if name.is_empty() { placeholder } else { name }
}

fn step_action(step: &NextStep) -> Action {
    action(step.verb, &step.service, &step.target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn action_without_a_group_is_a_plain_command() {
        let complete = action(Verb::Rollback, "cart", "v2");
        assert_eq!(complete.kind(), ActionKind::Rollback);
        assert_eq!(complete.command, "trimtab rollback cart v2");

        let incomplete = action(Verb::Rollback, "cart", "");
        assert_eq!(
            incomplete,
            command("trimtab rollback cart GROUP".to_owned())
        );
    }
}
