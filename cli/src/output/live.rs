//! Redraws terminal output in place.

use std::io::{self, Write};

/// Tracks how many lines were last drawn so that they can be erased.
#[derive(Debug, Default)]
pub(crate) struct LiveRegion {
    lines: usize,
}

impl LiveRegion {
    /// Erases the previously drawn text.
    ///
    /// `terminal` must be a raw stream, because a color filter would strip the cursor movements.
    pub(crate) fn erase(&mut self, mut terminal: impl Write) -> io::Result<()> {
        if self.lines > 0 {
            write!(terminal, "\u{1b}[{}A\u{1b}[J", self.lines)?;
            terminal.flush()?;
            self.lines = 0;
        }
        Ok(())
    }

    /// Draws `text`, which must fit within the terminal's width and height.
    pub(crate) fn draw(&mut self, text: &str, mut terminal: impl Write) -> io::Result<()> {
        self.lines = text.lines().count();
        terminal.write_all(text.as_bytes())?;
        terminal.flush()
    }
}
