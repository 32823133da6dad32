//! Formats an alarm.

use trimtab_proto::v1::{Alarm, Severity};

use crate::output::table::{BAD, NOTICE, PLAIN, with_command, wrapped};

/// Formats an alarm as a paragraph that starts with `indent` and the label `alarm:` or `warning:`.
/// If the alarm has details, each of them and the advice start a new line, aligned with the
/// message.
pub(crate) fn text(indent: &str, alarm: &Alarm) -> String {
    let (label, style) = match alarm.severity() {
        Severity::Warning => (format!("{indent}warning:"), NOTICE),
        _ => (format!("{indent}alarm:"), BAD),
    };
    if alarm.details.is_empty() {
        return match &alarm.action {
            Some(action) => with_command(&label, style, &alarm.explanation(), &action.command),
            None => wrapped(&label, style, &alarm.explanation()),
        };
    }

    let padding = " ".repeat(label.len());
    let mut text = wrapped(&label, style, &alarm.message);
    for sentence in &alarm.details {
        text += &wrapped(&padding, PLAIN, &format!("{sentence}."));
    }
    match &alarm.action {
        Some(action) => {
            text + &with_command(
                &padding,
                PLAIN,
                &format!("{}:", alarm.advice),
                &action.command,
            )
        }
        None if alarm.advice.is_empty() => text,
        None => text + &wrapped(&padding, PLAIN, &alarm.advice),
    }
}

/// Formats alarms as paragraphs.
pub(crate) fn list(alarms: &[Alarm]) -> String {
    alarms.iter().map(|alarm| text("", alarm)).collect()
}

#[cfg(test)]
mod tests {
    use trimtab_proto::v1::Action;

    use super::*;

    #[test]
    fn alarm_fits_the_terminal_and_keeps_its_command_whole() {
        let alarm = Alarm {
            message: "v44 fails 29.9% of its 609 calls, v41 0.0%".into(),
            advice: "If v44 is new".into(),
            action: Some(Action {
                command: "trimtab rollback catalog v44".into(),
                ..Action::default()
            }),
            ..Alarm::default()
        };
        assert_eq!(
            anstream::adapter::strip_str(&text("", &alarm)).to_string(),
            "alarm: v44 fails 29.9% of its 609 calls, v41 0.0%. If v44 is new:\n\
             \x20      trimtab rollback catalog v44\n"
        );
    }
}
