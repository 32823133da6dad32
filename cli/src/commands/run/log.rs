//! Logs supervisor events to stderr, interleaved with the child's output.

use serde_json::json;

use crate::commands::run::log_event::LogEvent;
use crate::output::Output;

/// Writes events labeled with the instance that they describe.
#[derive(Debug)]
pub(crate) struct Log {
    pub(crate) output: Output,
    pub(crate) service: String,
    pub(crate) group: String,
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) check: String,
}

impl Log {
    pub(crate) fn write(&self, event: &LogEvent) {
        let Self {
            output,
            service,
            group,
            id,
            address,
            check,
        } = self;
        let message = match event {
            LogEvent::Registered => format!("registered at {address}"),
            LogEvent::Started { .. } => {
                format!("{event}; waiting for health check: {check}")
            }
            event => event.to_string(),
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
            output.event(&format!("trimtab run {service} {group} {id}: {message}"));
        }
    }
}
