//! Terminal and JSON output.
//!
//! Results go to stdout and everything else goes to stderr, so stdout stays parseable with
//! `--output json`. Commands pass [`Output`] a serializable value and a function that renders it as
//! text. Writes block unless a long-running command has started the [`queue`].

pub(crate) mod alarm;
pub(crate) mod deploy;
pub(crate) mod format;
pub(crate) mod heartbeat;
pub(crate) mod instance;
pub(crate) mod live;
pub(crate) mod queue;
pub(crate) mod rollout;
pub(crate) mod route;
pub(crate) mod rules;
pub(crate) mod table;

use std::io::{self, IsTerminal, Write};

use serde::Serialize;
use serde_json::json;

use crate::error::{CliError, ErrorReason};
use crate::output::live::LiveRegion;
use crate::output::table::{BAD, DIM, NOTICE};

/// Output format for results and errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    // Human-readable text. The variants avoid doc comments, which would switch clap to its much
    // longer help layout.
    Table,
    // A single document, or one per line for streaming commands.
    Json,
}

/// When to use color.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Color {
    // Use color on a terminal, unless `NO_COLOR` is set.
    Auto,
    // Use color even when output is piped.
    Always,
    Never,
}

/// Writes to stdout and stderr.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    format: Format,
    /// Whether stderr is a terminal.
    interactive: bool,
}

impl Color {
    /// Applies the setting to the whole process.
    pub(crate) fn apply(self) {
        match self {
            Self::Auto => anstream::ColorChoice::Auto,
            Self::Always => anstream::ColorChoice::Always,
            Self::Never => anstream::ColorChoice::Never,
        }
        .write_global();
    }
}

impl Output {
    pub(crate) fn new(format: Format) -> Self {
        Self {
            format,
            interactive: io::stderr().is_terminal(),
        }
    }

    pub(crate) fn is_json(self) -> bool {
        self.format == Format::Json
    }

    /// Returns whether stderr is a terminal.
    pub(crate) fn is_interactive(self) -> bool {
        self.interactive
    }

    /// Prints a command's result, either as JSON or rendered by `table`.
    pub(crate) fn result<T: Serialize>(
        self,
        value: &T,
        table: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        match self.format {
            Format::Table => self.text(&table(value)),
            Format::Json => {
                let json = serde_json::to_string_pretty(value).map_err(serialization_error)?;
                self.text(&(json + "\n"))
            }
        }
    }

    /// Prints one item in a stream of results, either as a JSON line or rendered by `text`.
    pub(crate) fn line<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        match self.format {
            Format::Table => to_stdout(&text(value)),
            Format::Json => {
                let json = serde_json::to_string(value).map_err(serialization_error)?;
                to_stdout(&(json + "\n"))
            }
        }
    }

    /// Prints text to stdout regardless of the output format.
    ///
    /// A broken pipe is ignored so that the command keeps running. Its exit code may still depend
    /// on a later step, such as waiting for acks.
    pub(crate) fn text(self, text: &str) -> Result<(), CliError> {
        match to_stdout(text) {
            Err(error) if error.reason() == ErrorReason::BrokenPipe => Ok(()),
            result => result,
        }
    }

    /// Replaces the text in `live` with `text`, or appends it if stdout isn't a terminal.
    pub(crate) fn redraw(self, live: &mut LiveRegion, text: &str) -> Result<(), CliError> {
        let size = terminal_size::terminal_size_of(io::stdout());
        let Some((_, terminal_size::Height(height))) = size else {
            return to_stdout(text);
        };

        // Lines that scroll off the screen can't be erased, so truncate to the terminal's height,
        // leaving one line for the cursor.
        let lines_max = usize::from(height).saturating_sub(1);
        let text: String = text.split_inclusive('\n').take(lines_max).collect();

        live.erase(io::stdout().lock())?;
        live.draw(&text, anstream::stdout().lock())?;
        Ok(())
    }

    /// Prints a note to stderr. Suppressed in JSON mode.
    pub(crate) fn note(self, text: &str) {
        if self.is_json() {
            return;
        }
        to_stderr(&format!("{DIM}{text}{DIM:#}\n"));
    }

    /// Prints the outcome of a wait. Uses stderr, because stdout must contain only the command's
    /// main result.
    pub(crate) fn final_report<T: Serialize>(self, name: &str, report: &T, text: &str) {
        match self.format {
            Format::Table => self.note(text),
            Format::Json => to_stderr(&format!("{}\n", json!({ name: report }))),
        }
    }

    /// Prints a line to stderr verbatim, regardless of the output format.
    pub(crate) fn event(self, text: &str) {
        to_stderr(&format!("{text}\n"));
    }

    /// Prints a warning that is not part of a result.
    pub(crate) fn warn(self, warning: &str) {
        match self.format {
            Format::Table => self.warnings(&[warning.to_owned()]),
            Format::Json => to_stderr(&format!("{}\n", json!({ "warning": warning }))),
        }
    }

    /// Prints a result's warnings. Suppressed in JSON mode, where the result includes them.
    pub(crate) fn warnings(self, warnings: &[String]) {
        if self.is_json() {
            return;
        }
        for warning in warnings {
            to_stderr(&format!("{NOTICE}warning:{NOTICE:#} {warning}\n"));
        }
    }

    /// Appends a progress line to stderr, in either format.
    pub(crate) fn log_progress(self, text: &str) {
        match self.format {
            Format::Table => self.note(text),
            Format::Json => to_stderr(&format!("{}\n", json!({ "progress": text.trim() }))),
        }
    }

    /// Reports what the command is currently waiting for. On a terminal, `text` appears
    /// immediately. Otherwise, it's printed with the next [`heartbeat`].
    pub(crate) fn progress(self, text: &str) {
        heartbeat::set_status(text);
        self.draw_progress(text);
    }

    fn draw_progress(self, text: &str) {
        if self.interactive {
            // Bypass `anstream`, which would strip the control sequence when color is off.
            let mut stderr = io::stderr().lock();
            let _ = write!(stderr, "\r\u{1b}[2K{text}").and_then(|()| stderr.flush());
        }
    }

    pub(crate) fn clear_progress(self) {
        self.progress("");
    }

    /// Prints an error to stderr, unless it's a broken pipe on stdout.
    pub(crate) fn error(self, error: &CliError) {
        if error.reason() == ErrorReason::BrokenPipe {
            return;
        }
        if self.is_json() {
            to_stderr(&(error.to_json() + "\n"));
        } else {
            let text = error.to_text();
            let message = text.strip_prefix("error:").unwrap_or(&text);
            to_stderr(&format!("{BAD}error:{BAD:#}{message}\n"));
        }
    }
}

fn serialization_error(error: serde_json::Error) -> CliError {
    CliError::new(
        ErrorReason::Failed,
        format!("failed to serialize JSON: {error}"),
    )
}

/// Writes to stdout. A closed pipe maps to [`ErrorReason::BrokenPipe`], so that
/// `trimtab watch ... | head` exits silently.
fn to_stdout(text: &str) -> Result<(), CliError> {
    if let Some(queue) = queue::STDOUT.get() {
        queue.push(text.as_bytes());
        return Ok(());
    }

    let mut stdout = anstream::stdout().lock();
    let result = stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush());
    match result {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            Err(CliError::new(ErrorReason::BrokenPipe, "stdout was closed"))
        }
        result => Ok(result?),
    }
}

/// Writes to stderr, ignoring errors because there is nowhere else to report them.
pub(crate) fn to_stderr(text: &str) {
    if let Some(queue) = queue::STDERR.get() {
        return queue.push(text.as_bytes());
    }

    let mut stderr = anstream::stderr().lock();
    let _ = stderr
        .write_all(text.as_bytes())
        .and_then(|()| stderr.flush());
}
