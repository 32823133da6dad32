//! Collects all scenarios' results into the conformance table for docs/reference/client-support.md,
//! with a row per check and a column per client.

use std::collections::HashMap;
use std::fmt;
use std::thread;

use parking_lot::Mutex;

use crate::callers::Kind;

const UNSUPPORTED: &str = "unsupported: ";
const NOT_TESTED: &str = "not tested";

static ROWS: Mutex<Vec<Row>> = Mutex::new(Vec::new());

/// One client's result for one check.
#[derive(Debug, Clone)]
pub(crate) struct Cell {
    text: String,
    passed: bool,
}

/// The results of one check, in the order of [`Kind::ALL`].
#[derive(Debug, Clone)]
pub(crate) struct Row {
    pub(crate) what: String,
    cells: Vec<Cell>,
}

/// Maps a caller to its column in the table.
pub(crate) trait Column: Sync {
    fn kind(&self) -> Kind;
}

/// Adds a row by running `evaluate` on all callers in parallel. Other columns are "not tested".
pub(crate) fn row<C: Column>(what: &str, callers: &[C], evaluate: impl Fn(&C) -> Cell + Sync) {
    let cells: HashMap<Kind, Cell> = thread::scope(|scope| {
        let evaluate = &evaluate;
        let started = callers
            .iter()
            .map(|caller| scope.spawn(move || (caller.kind(), evaluate(caller))));
        let threads: Vec<_> = started.collect();
        let ended = threads.into_iter().map(|thread| thread.join());
        ended.map(|cell| cell.expect(what)).collect()
    });
    let cell = |kind| cells.get(kind).cloned().unwrap_or_else(Cell::not_tested);
    let row = Row {
        what: what.to_owned(),
        cells: Kind::ALL.iter().map(cell).collect(),
    };
    // Print the row immediately to show progress.
    println!("  {row}");
    ROWS.lock().push(row);
}

/// Returns the rows added so far.
pub(crate) fn rows() -> Vec<Row> {
    ROWS.lock().clone()
}

impl Cell {
    /// Creates a cell for a measured result.
    pub(crate) fn new(text: String, passed: bool) -> Self {
        Cell { text, passed }
    }

    /// Creates a cell for a feature that the client doesn't support.
    pub(crate) fn unsupported(reason: &str) -> Self {
        Cell::new(format!("{UNSUPPORTED}{reason}"), true)
    }

    /// Asserts that the check passed, for results that aren't added to the table.
    #[track_caller]
    pub(crate) fn assert_passed(&self, what: &str) {
        assert!(self.passed, "{what}: {}", self.text);
    }

    pub(crate) fn not_tested() -> Self {
        Cell::new(NOT_TESTED.to_owned(), true)
    }
}

impl Row {
    /// Parses a Markdown table row.
    pub(crate) fn parse(line: &str) -> Option<Row> {
        let mut texts = line.strip_prefix("| ")?.strip_suffix(" |")?.split(" | ");
        let what = texts.next()?.to_owned();
        let cells = texts.map(|text| Cell::new(text.to_owned(), true));
        let cells = cells.collect();
        Some(Row { what, cells })
    }

    /// Returns whether the check passed for all callers.
    pub(crate) fn has_passed(&self) -> bool {
        self.cells.iter().all(|cell| cell.passed)
    }

    /// Returns the text of unsupported and untested cells. Measurements vary between runs, so they
    /// map to `None`.
    pub(crate) fn marks(&self) -> Vec<Option<&str>> {
        let is_mark = |text: &&str| text.starts_with(UNSUPPORTED) || *text == NOT_TESTED;
        let texts = self.cells.iter().map(|cell| cell.text.as_str());
        texts.map(|text| Some(text).filter(is_mark)).collect()
    }
}

impl fmt::Display for Row {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "| {} |", self.what)?;
        for Cell { text, passed } in &self.cells {
            if *passed {
                write!(formatter, " {text} |")?;
            } else {
                write!(formatter, " **FAILED: {text}** |")?;
            }
        }
        Ok(())
    }
}

impl Column for Kind {
    fn kind(&self) -> Kind {
        *self
    }
}
