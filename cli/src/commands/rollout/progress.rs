//! Shows what a rollout does while a command waits for it.

use std::io::{self, IsTerminal};

use tokio::time::Instant;
use trimtab_proto::v1::Rollout;

use super::screen;
use crate::context::Context;
use crate::error::CliError;
use crate::output::live::LiveRegion;
use crate::output::rollout::description;
use crate::output::{Output, heartbeat};

/// Prints a line to stderr for each change of step, state or cause. On a terminal it also keeps the
/// screen of the rollout below these lines.
#[derive(Debug)]
pub(super) struct Progress {
    output: Output,
    uses_tls: bool,
    /// The screen that is redrawn in place. `None` without a terminal, and with JSON output.
    live: Option<LiveRegion>,
    started: Instant,
    last: Option<Rollout>,
    /// Why the registry does not answer. `None` while it does.
    outage: Option<String>,
}

impl Progress {
    pub(super) fn new(context: &Context) -> Self {
        let output = context.output;
        let is_live = output.is_interactive() && io::stdout().is_terminal() && !output.is_json();
        Self {
            output,
            uses_tls: context.uses_tls,
            live: is_live.then(LiveRegion::default),
            started: Instant::now(),
            last: None,
            outage: None,
        }
    }

    /// The newest state that was shown.
    pub(super) fn last(&self) -> Option<&Rollout> {
        self.last.as_ref()
    }

    /// Why the registry does not answer. `None` while it does.
    pub(super) fn outage(&self) -> Option<&str> {
        self.outage.as_deref()
    }

    /// Shows a state. While a check runs, the screen is not drawn, because the check prints its own
    /// output to the terminal.
    pub(super) fn show(
        &mut self,
        rollout: Rollout,
        is_check_running: bool,
    ) -> Result<(), CliError> {
        let was_unavailable = self.outage.take().is_some();
        let has_changed = self
            .last
            .as_ref()
            .is_none_or(|last| !is_same_position(last, &rollout));
        let status = description(&rollout);
        heartbeat::set_status(&status);
        if was_unavailable || has_changed {
            self.line(&status)?;
        }

        if let Some(live) = &mut self.live
            && !is_check_running
        {
            let screen = screen::text(&rollout, self.uses_tls);
            self.output.redraw(live, &screen)?;
        }

        self.last = Some(rollout);
        Ok(())
    }

    /// Says once for each outage that the registry does not answer.
    pub(super) fn show_outage(&mut self, cause: &str) -> Result<(), CliError> {
        heartbeat::set_status(cause);
        if self.outage.replace(cause.to_owned()).is_none() {
            self.erase()?;
            self.output.warn(&format!(
                "{cause}. Without a quorum the rollout does not move, and is not rolled back. \
                 Still waiting"
            ));
        }
        Ok(())
    }

    /// Prints a line, with the minutes and seconds since the wait began.
    pub(super) fn line(&mut self, text: &str) -> Result<(), CliError> {
        self.erase()?;
        let waited = self.started.elapsed().as_secs();
        let minutes = waited / 60;
        let seconds = waited % 60;
        self.output
            .log_progress(&format!("{minutes:>2}:{seconds:02}  {text}"));
        Ok(())
    }

    /// Removes the screen from the terminal.
    pub(super) fn erase(&mut self) -> Result<(), CliError> {
        match &mut self.live {
            Some(live) => self.output.redraw(live, ""),
            None => Ok(()),
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        heartbeat::set_status("");
    }
}

fn is_same_position(a: &Rollout, b: &Rollout) -> bool {
    a.step == b.step && a.state() == b.state() && a.cause() == b.cause()
}
