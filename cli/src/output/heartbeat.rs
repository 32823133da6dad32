//! Periodically reports what a command is waiting for, because some CI systems kill silent jobs.

use std::io::{self, IsTerminal};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use crate::output::Output;

const INTERVAL: Duration = Duration::from_secs(30);

/// What the command is waiting for. Empty when it isn't waiting.
static STATUS: Mutex<String> = Mutex::new(String::new());

/// Sets the status that the heartbeat reports. An empty status silences it.
pub(crate) fn set_status(text: &str) {
    *STATUS.lock() = text.to_owned();
}

/// Prints the current status at a fixed interval, even while the command is blocked on a request.
pub(crate) async fn run(output: Output) {
    // Interactive sessions redraw their progress in place, which extra lines would disrupt.
    if output.is_interactive() && io::stdout().is_terminal() && !output.is_json() {
        return;
    }
    loop {
        sleep(INTERVAL).await;
        let text = STATUS.lock().clone();
        if !text.is_empty() {
            output.draw_progress("");
            output.log_progress(&format!("still waiting: {text}"));
        }
    }
}
