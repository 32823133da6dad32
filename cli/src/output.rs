//! Writes results to stdout as a table or JSON, and everything else to stderr.

pub(crate) mod alarm;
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

/// The form of results and errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    // For people.
    Table,
    // For scripts: one document, or one document in each line if there are many. These are not doc
    // comments, because they would double the length of the help.
    Json,
}

/// When to use colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Color {
    // On a terminal, unless NO_COLOR is set.
    Auto,
    // Even if the output is a pipe.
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

    /// Whether stderr is a terminal.
    pub(crate) fn is_interactive(self) -> bool {
        self.interactive
    }

    /// Prints a single result: `value` as JSON, or the text that `table` returns.
    pub(crate) fn result<T: Serialize>(
        self,
        value: &T,
        table: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        match self.format {
            Format::Table => self.text(&table(value)),
            Format::Json => self.text(&(to_json(value, true)? + "\n")),
        }
    }

    /// Prints one of many results: a line of JSON, or the text that `text` returns.
    pub(crate) fn line<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        match self.format {
            Format::Table => to_stdout(&text(value)),
            Format::Json => to_stdout(&(to_json(value, false)? + "\n")),
        }
    }

    /// Prints text to stdout in any format. If the reader has closed the pipe, the command still
    /// continues, because its exit code may depend on a wait or a check that follows.
    pub(crate) fn text(self, text: &str) -> Result<(), CliError> {
        match to_stdout(text) {
            Err(error) if error.reason() == ErrorReason::BrokenPipe => Ok(()),
            result => result,
        }
    }

    /// Prints text to stdout in place of the text that `live` drew last. Without a terminal, the
    /// earlier text cannot be erased, so the new text follows it.
    pub(crate) fn redraw(self, live: &mut LiveRegion, text: &str) -> Result<(), CliError> {
        let size = terminal_size::terminal_size_of(io::stdout());
        let Some((_, terminal_size::Height(height))) = size else {
            return to_stdout(text);
        };

        // Lines that scroll off the screen could not be erased again. So the text is cut to the
        // height of the terminal, less one line for the cursor.
        let lines_max = usize::from(height).saturating_sub(1);
        let text: String = text.split_inclusive('\n').take(lines_max).collect();

        live.erase(io::stdout().lock())?;
        live.draw(&text, anstream::stdout().lock())?;
        Ok(())
    }

    /// Prints a note for people. It is not printed with JSON.
    pub(crate) fn note(self, text: &str) {
        if self.is_json() {
            return;
        }
        to_stderr(&format!("{DIM}{text}{DIM:#}\n"));
    }

    /// Prints how a wait for the result ended. This goes to stderr, because the result must be the
    /// only document on stdout.
    pub(crate) fn final_report<T: Serialize>(self, name: &str, report: &T, text: &str) {
        match self.format {
            Format::Table => self.note(text),
            Format::Json => to_stderr(&format!("{}\n", json!({ name: report }))),
        }
    }

    /// Prints a line to stderr without changes, in any format.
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

    /// Prints the warnings of a result. A JSON result already contains them.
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

    /// Updates the status of a wait. A terminal shows it immediately; logs get it with the next
    /// [`heartbeat`].
    pub(crate) fn progress(self, text: &str) {
        heartbeat::set_status(text);
        self.draw_progress(text);
    }

    fn draw_progress(self, text: &str) {
        if self.interactive {
            // This bypasses the colour filter, which would remove the control sequence.
            let mut stderr = io::stderr().lock();
            let _ = write!(stderr, "\r\u{1b}[2K{text}").and_then(|()| stderr.flush());
        }
    }

    pub(crate) fn clear_progress(self) {
        self.progress("");
    }

    /// Prints an error. Prints nothing if the reader of stdout closed the pipe.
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

fn to_json<T: Serialize>(value: &T, pretty: bool) -> Result<String, CliError> {
    let result = if pretty {
        serde_json::to_string_pretty(value)
    } else {
        serde_json::to_string(value)
    };
    result
        .map_err(|error| CliError::new(ErrorReason::Failed, format!("cannot write JSON: {error}")))
}

/// Writes to stdout. A closed pipe becomes [`ErrorReason::BrokenPipe`], so that
/// `trimtab watch ... | head` ends without an error message.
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

/// Writes to stderr. Errors are ignored, because there is no other place to report them.
pub(crate) fn to_stderr(text: &str) {
    if let Some(queue) = queue::STDERR.get() {
        return queue.push(text.as_bytes());
    }

    let mut stderr = anstream::stderr().lock();
    let _ = stderr
        .write_all(text.as_bytes())
        .and_then(|()| stderr.flush());
}
