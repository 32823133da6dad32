//! Alarms as text, for assertions.

use trimtab_proto::v1::Alarm;

/// One line for each alarm, with its command.
pub fn text(alarms: &[Alarm]) -> String {
    let lines: Vec<String> = alarms.iter().map(Alarm::to_string).collect();
    lines.join("\n")
}
