//! Formats alarms for the terminal.

use trimtab_proto::v1::{Alarm, AlarmKind, Severity};

use crate::output::table::{BAD, NOTICE, PLAIN, with_command, wrapped};

/// Formats an alarm as its problem, next step and details, each starting on a new line.
///
/// The first line begins with `indent` and an `alarm:` or `warning:` label, and the rest are
/// aligned with the message.
pub(crate) fn text(indent: &str, alarm: &Alarm) -> String {
    let (label, style) = match alarm.severity() {
        Severity::Warning => (format!("{indent}warning:"), NOTICE),
        _ => (format!("{indent}alarm:"), BAD),
    };
    let padding = " ".repeat(label.len());

    let next_step = match (alarm.advice.as_str(), &alarm.action) {
        ("", None) => String::new(),
        (advice, None) => wrapped(&padding, PLAIN, advice),
        ("", Some(action)) => with_command(&padding, PLAIN, "", &action.command),
        (advice, Some(action)) => {
            with_command(&padding, PLAIN, &format!("{advice}:"), &action.command)
        }
    };

    // The name is how to find the alarm in the docs, metrics and webhooks.
    let message = match alarm.kind() {
        AlarmKind::Unspecified => alarm.message.clone(),
        kind => {
            let name = kind.as_str_name().trim_start_matches("ALARM_KIND_");
            format!("{} [{}]", alarm.message, name.to_lowercase())
        }
    };

    let mut text = wrapped(&label, style, &message) + &next_step;
    for detail in &alarm.details {
        text += &wrapped(&padding, PLAIN, &format!("{detail}."));
    }
    text
}

/// Formats each alarm with [`text`], without indentation.
pub(crate) fn list(alarms: &[Alarm]) -> String {
    alarms.iter().map(|alarm| text("", alarm)).collect()
}

#[cfg(test)]
mod tests {
    use trimtab_proto::v1::Action;

    use super::*;

    #[test]
    fn unbroken_command_comes_between_problem_and_details() {
        let alarm = Alarm {
            kind: AlarmKind::ReleaseHighErrorRate.into(),
            message: "v44 has an error rate of 29.9%".into(),
            details: vec!["Affected services: cart".into()],
            advice: "If the errors started when v44 was deployed, roll it back".into(),
            action: Some(Action {
                command: "trimtab rollback catalog v44".into(),
                ..Action::default()
            }),
            ..Alarm::default()
        };
        assert_eq!(
            anstream::adapter::strip_str(&text("", &alarm)).to_string(),
            "alarm: v44 has an error rate of 29.9% [release_high_error_rate]\n\
             \x20      If the errors started when v44 was deployed, roll it back:\n\
             \x20      trimtab rollback catalog v44\n\
             \x20      Affected services: cart.\n"
        );
    }
}
