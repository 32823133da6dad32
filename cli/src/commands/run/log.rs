//! Logs supervisor events to stderr, interleaved with the child's output.

use serde_json::json;

use crate::commands::run::log_event::LogEvent;
use crate::output::Output;

/// Writes events labeled with the instance that they describe.
#[derive(Debug)]
pub(crate) struct Log {
    pub(crate) output: Output,
    pub(crate) is_sidecar: bool,
    pub(crate) service: String,
    pub(crate) group: String,
    pub(crate) id: String,
    pub(crate) address: String,
    /// The health check, or `None` with `--check none`.
    pub(crate) check: Option<String>,
}

impl Log {
    pub(crate) fn write(&self, event: &LogEvent) {
        let Self {
            output,
            is_sidecar,
            service,
            group,
            id,
            address,
            check,
        } = self;
        let message = match (event, check) {
            (LogEvent::Registered, _) if *is_sidecar => return self.print_result(),
            (LogEvent::Registered, _) => format!("registered at {address}"),
            (LogEvent::Started { .. }, Some(check)) => {
                format!("{event}; waiting for health check: {check}")
            }
            (LogEvent::CheckPassed { .. }, None) => return,
            _ => event.to_string(),
        };

        if output.is_json() {
            let line = json!({
                "event": event.name(),
                "service": service,
                "group": group,
                "instance": id,
                "message": message,
            });
            output.event(&line.to_string());
        } else {
            let command = if *is_sidecar { "register" } else { "run" };
            output.event(&format!(
                "trimtab {command} {service} {group} {id}: {message}"
            ));
        }
    }

    /// Prints the registration to stdout, which a sidecar doesn't share with a child.
    fn print_result(&self) {
        let Self {
            service,
            group,
            id,
            address,
            ..
        } = self;
        let result = json!({"service": service, "group": group, "id": id, "address": address});
        let text = format!("{id} of {service} {group} is registered at {address}\n");
        // A closed stdout is no reason to take the server out of rotation.
        let _ = self.output.line(&result, |_| text);
    }
}
