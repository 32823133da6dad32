//! The conformance table. It has a row for each check, and a column for each kind of caller.

use std::fmt::Write;

use crate::callers::Kind;

/// The result of one check for one kind of caller.
#[derive(Debug, Clone)]
pub(crate) struct Cell {
    text: String,
    held: bool,
}

/// The results of all checks.
#[derive(Debug, Default)]
pub(crate) struct Table {
    rows: Vec<(String, Vec<Cell>)>,
}

impl Cell {
    /// Creates a cell. `held`: whether the check passed.
    pub(crate) fn judged(text: String, held: bool) -> Self {
        Cell { text, held }
    }

    /// The cell of a kind of caller that does not take part in the check.
    pub(crate) fn left_out() -> Self {
        Cell::judged("–".into(), true)
    }
}

impl Table {
    pub(crate) fn row(&mut self, what: &str, cells: Vec<Cell>) {
        // Printed at once, to show progress.
        println!("  {}", line(what, &cells));
        self.rows.push((what.to_owned(), cells));
    }

    /// The table in Markdown, as in docs/xds.md.
    pub(crate) fn markdown(&self) -> String {
        let kinds: Vec<String> = Kind::ALL.iter().map(Kind::to_string).collect();
        let mut text = format!("| | {} |\n", kinds.join(" | "));
        let _ = writeln!(text, "|---|{}", "---|".repeat(kinds.len()));
        for (what, cells) in &self.rows {
            let _ = writeln!(text, "{}", line(what, cells));
        }
        text
    }

    /// Whether all checks passed.
    pub(crate) fn holds(&self) -> bool {
        self.rows
            .iter()
            .all(|(_, cells)| cells.iter().all(|cell| cell.held))
    }
}

fn line(what: &str, cells: &[Cell]) -> String {
    let cells = cells.iter().map(|cell| {
        if cell.held {
            cell.text.clone()
        } else {
            format!("**WRONG: {}**", cell.text)
        }
    });
    format!("| {what} | {} |", cells.collect::<Vec<_>>().join(" | "))
}
