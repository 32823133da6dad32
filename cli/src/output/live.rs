//! Text on a terminal that is replaced in place.

use std::io::{self, Write};

/// The number of lines that were drawn last.
#[derive(Debug, Default)]
pub(crate) struct LiveRegion {
    lines: usize,
}

impl LiveRegion {
    /// Removes the text that was drawn last. `terminal` must not filter control sequences: a filter
    /// for colours would remove the cursor movement.
    pub(crate) fn erase(&mut self, mut terminal: impl Write) -> io::Result<()> {
        if self.lines > 0 {
            write!(terminal, "\u{1b}[{}A\u{1b}[J", self.lines)?;
            terminal.flush()?;
            self.lines = 0;
        }
        Ok(())
    }

    /// Draws new text. No line may be wider than the terminal, and all lines must fit its height.
    pub(crate) fn draw(&mut self, text: &str, mut terminal: impl Write) -> io::Result<()> {
        self.lines = text.lines().count();
        terminal.write_all(text.as_bytes())?;
        terminal.flush()
    }
}
