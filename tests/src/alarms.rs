//! Formats alarms for assertions.

use trimtab_proto::v1::Alarm;

/// Formats alarms one per line, including their suggested commands.
pub fn text(alarms: &[Alarm]) -> String {
    let lines: Vec<String> = alarms.iter().map(Alarm::to_string).collect();
    lines.join("\n")
}
