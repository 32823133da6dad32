//! Reports a rollout's progress while a command waits for it.

use std::io::{self, IsTerminal};

use tokio::time::Instant;
use trimtab_proto::v1::Rollout;

use super::verdict;
use crate::context::Context;
use crate::error::CliError;
use crate::output::live::LiveRegion;
use crate::output::rollout::{description, summary};
use crate::output::{Output, heartbeat};

/// Logs to stderr when the step, state or cause changes, or a problem starts or ends. On a
/// terminal, also draws a live status screen below the log.
#[derive(Debug)]
pub(super) struct Progress {
    output: Output,
    /// The live status screen, or `None` for JSON or non-terminal output.
    live: Option<LiveRegion>,
    started_at: Instant,
    last: Option<Rollout>,
    /// Why the registry is unavailable, if it is.
    outage: Option<String>,
}

impl Progress {
    pub(super) fn new(context: &Context) -> Self {
        let output = context.output;
        let is_live = output.is_interactive() && io::stdout().is_terminal() && !output.is_json();
        Self {
            output,
            live: is_live.then(LiveRegion::default),
            started_at: Instant::now(),
            last: None,
            outage: None,
        }
    }

    /// Returns the most recently shown state.
    pub(super) fn last(&self) -> Option<&Rollout> {
        self.last.as_ref()
    }

    /// Returns why the registry is unavailable, if it is.
    pub(super) fn outage(&self) -> Option<&str> {
        self.outage.as_deref()
    }

    /// Shows the rollout's latest state. The live screen is suspended while a check is writing to
    /// the terminal.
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
        heartbeat::set_status(&summary(&rollout));
        if was_unavailable || has_changed {
            self.log_line(&description(&rollout))?;
        }

        if let Some(live) = &mut self.live
            && !is_check_running
        {
            self.output.redraw(live, &verdict::render(&rollout))?;
        }

        self.last = Some(rollout);
        Ok(())
    }

    /// Warns that the registry is unavailable, once per outage.
    pub(super) fn show_outage(&mut self, cause: &str) -> Result<(), CliError> {
        heartbeat::set_status(cause);
        if self.outage.replace(cause.to_owned()).is_none() {
            self.erase()?;
            self.output.warn(&format!(
                "{cause}; still waiting. The rollout can't advance or roll back without a quorum"
            ));
        }
        Ok(())
    }

    /// Logs a line prefixed with the time since the wait began.
    pub(super) fn log_line(&mut self, text: &str) -> Result<(), CliError> {
        self.erase()?;
        let waited = self.started_at.elapsed().as_secs();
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
    a.step == b.step
        && a.state() == b.state()
        && a.cause() == b.cause()
        && a.status().problem == b.status().problem
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::rollout;

    #[test]
    fn problem_is_reported_but_new_figures_are_not() {
        let before = rollout();
        let mut after = rollout();
        after.message = "the overall error rate of catalog was 40.1%".into();
        assert!(is_same_position(&before, &after));

        after.status.as_mut().unwrap().problem = "catalog is degraded".into();
        assert!(!is_same_position(&before, &after));
    }
}
