//! Lays out a deploy's status. The registry decides what it says.

use anstyle::Style;
use trimtab_proto::v1::{DeployCondition, DeployStatus, Severity};

use crate::output::table::{BAD, GOOD, NOTICE, PLAIN, with_command, wrapped};

pub(crate) fn style(status: &DeployStatus) -> Style {
    match (status.severity(), status.condition()) {
        (Severity::Critical | Severity::Error, _) => BAD,
        (Severity::Warning, _) => NOTICE,
        (_, DeployCondition::Passed | DeployCondition::Monitoring) => GOOD,
        _ => PLAIN,
    }
}

/// Formats the problem, if there is one, and the progress of `release`.
pub(crate) fn summary(release: &str, status: &DeployStatus) -> String {
    match status.problem.as_str() {
        "" => format!("{release} {}", status.progress),
        problem => format!("{problem}. {release} {}", status.progress),
    }
}

/// Renders the problem, if there is one, and the progress of `release` on a line each.
pub(crate) fn render_headline(release: &str, status: &DeployStatus) -> String {
    let style = style(status);
    let heading = |text: &str| {
        let (first_word, rest) = text.split_once(' ').unwrap_or((text, ""));
        format!(
            "{style}{}{style:#}\n",
            wrapped(first_word, PLAIN, rest).trim_end()
        )
    };

    let progress = heading(&format!("{release} {}", status.progress));
    match status.problem.as_str() {
        "" => progress,
        problem => heading(problem) + &progress,
    }
}

/// Renders the next move and what an operator can do instead.
pub(crate) fn render_advice(status: &DeployStatus) -> String {
    let mut text: String = status.outlook().map(line).unwrap_or_default();
    for suggested in status.advice() {
        text += &match &suggested.action {
            Some(action) => with_command(
                " ",
                PLAIN,
                &format!("{}:", suggested.advice),
                &action.command,
            ),
            None => line(&suggested.advice),
        };
    }
    text
}

/// Renders one indented sentence.
pub(crate) fn line(sentence: &str) -> String {
    wrapped(" ", PLAIN, sentence)
}
