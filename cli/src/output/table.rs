//! Aligned, colored tables and word wrapping.

use std::fmt::Write;

use anstyle::{AnsiColor, Style};

pub(crate) const PLAIN: Style = Style::new();
pub(crate) const GOOD: Style = AnsiColor::Green.on_default();
pub(crate) const NOTICE: Style = AnsiColor::Yellow.on_default();
pub(crate) const BAD: Style = AnsiColor::Red.on_default();
pub(crate) const DIM: Style = Style::new().dimmed();
const HEADER: Style = Style::new().bold();

/// Maximum line width, assuming a terminal of at least 80 columns.
pub(crate) const WIDTH: usize = 80;

/// The space between two columns.
const GAP: &str = "  ";

/// Shown instead of a missing value.
pub(crate) const PLACEHOLDER: &str = "-";

#[derive(Debug, Clone)]
pub(crate) struct Cell {
    text: String,
    style: Style,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Align {
    Left,
    Right,
}

/// A table whose columns are sized to fit their contents.
#[derive(Debug)]
pub(crate) struct Table {
    columns: Vec<Column>,
    rows: Vec<Vec<Cell>>,
}

#[derive(Debug)]
struct Column {
    heading: String,
    align: Align,
}

impl Cell {
    pub(crate) fn styled(text: impl Into<String>, style: Style) -> Self {
        Self {
            text: text.into(),
            style,
        }
    }
}

impl<T: Into<String>> From<T> for Cell {
    fn from(text: T) -> Self {
        Self::styled(text, PLAIN)
    }
}

impl Table {
    /// Creates a table. Prefix a heading with `>` to right-align its column.
    pub(crate) fn new(headings: &[&str]) -> Self {
        let columns = headings
            .iter()
            .map(|heading| match heading.strip_prefix('>') {
                Some(heading) => Column {
                    heading: heading.to_owned(),
                    align: Align::Right,
                },
                None => Column {
                    heading: (*heading).to_owned(),
                    align: Align::Left,
                },
            });
        Self {
            columns: columns.collect(),
            rows: Vec::new(),
        }
    }

    pub(crate) fn row<const N: usize>(&mut self, cells: [Cell; N]) {
        self.rows.push(cells.into());
    }

    pub(crate) fn row_from_vec(&mut self, cells: Vec<Cell>) {
        self.rows.push(cells);
    }

    /// Truncates a column so that rows fit in [`WIDTH`], but not below `width_min` characters.
    pub(crate) fn fit(&mut self, column: usize, width_min: usize) {
        self.shorten(column, width_min, |text, kept| {
            text.chars().take(kept).chain(['…']).collect()
        });
    }

    /// Like [`Self::fit`], but truncates from the front, since gRPC method names share a prefix.
    pub(crate) fn fit_keeping_suffix(&mut self, column: usize, width_min: usize) {
        self.shorten(column, width_min, |text, kept| {
            let end = text.chars().skip(text.chars().count() - kept);
            ['…'].into_iter().chain(end).collect()
        });
    }

    fn shorten(&mut self, column: usize, width_min: usize, truncate: fn(&str, usize) -> String) {
        let columns = self.columns.len();
        let cells_width: usize = (0..columns).map(|column| self.width(column)).sum();
        let line_width = cells_width + GAP.len() * columns.saturating_sub(1);
        // The column gets whatever width the other columns leave free.
        let width_max = (self.width(column) + WIDTH)
            .saturating_sub(line_width)
            .max(width_min);

        let cells = self.rows.iter_mut().filter_map(|row| row.get_mut(column));
        for cell in cells.filter(|cell| cell.text.chars().count() > width_max) {
            cell.text = truncate(&cell.text, width_max - 1);
        }
    }

    /// Renders the table as newline-terminated rows with no trailing whitespace.
    pub(crate) fn render(&self) -> String {
        let widths: Vec<usize> = (0..self.columns.len())
            .map(|column| self.width(column))
            .collect();

        let mut out = String::new();
        let header: Vec<Cell> = self
            .columns
            .iter()
            .map(|column| Cell::styled(column.heading.clone(), HEADER))
            .collect();
        for row in std::iter::once(&header).chain(&self.rows) {
            self.render_row(row, &widths, &mut out);
        }
        out
    }

    fn width(&self, column: usize) -> usize {
        let heading = self
            .columns
            .get(column)
            .map(|column| column.heading.as_str());
        let cells = self
            .rows
            .iter()
            .filter_map(|row| row.get(column).map(|cell| cell.text.as_str()));
        heading
            .into_iter()
            .chain(cells)
            .map(|text| text.chars().count())
            .max()
            .unwrap_or(0)
    }

    fn render_row(&self, row: &[Cell], widths: &[usize], out: &mut String) {
        let last = row.iter().rposition(|cell| !cell.text.is_empty());
        let cell_count = last.map_or(0, |last| last + 1);
        for (position, cell) in row.iter().take(cell_count).enumerate() {
            let (Some(&width), Some(column)) = (widths.get(position), self.columns.get(position))
            else {
                break;
            };

            let padding = " ".repeat(width - cell.text.chars().count().min(width));
            let (before, after) = match column.align {
                Align::Right => (padding.as_str(), ""),
                Align::Left if position + 1 == cell_count => ("", ""),
                Align::Left => ("", padding.as_str()),
            };
            let gap = if position == 0 { "" } else { GAP };
            let _ = write!(
                out,
                "{gap}{before}{}{}{:#}{after}",
                cell.style, cell.text, cell.style
            );
        }
        out.push('\n');
    }
}

/// Wraps `text` to [`WIDTH`], with a hanging indent after a label such as `alarm:`.
pub(crate) fn wrapped(label: &str, style: Style, text: &str) -> String {
    // Keep single-quoted arguments on one line so that they can be copied.
    let mut words: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match words.last_mut() {
            Some(open) if open.starts_with('\'') && open.matches('\'').count() == 1 => {
                open.extend([" ", word])
            }
            _ => words.push(word.to_owned()),
        }
    }
    wrap(label, style, words.iter().map(String::as_str))
}

/// Like [`wrapped`], but appends `command`, keeping it on one line so that it can be copied.
pub(crate) fn with_command(label: &str, style: Style, text: &str, command: &str) -> String {
    wrap(label, style, text.split_whitespace().chain([command]))
}

fn wrap<'a>(label: &str, style: Style, words: impl Iterator<Item = &'a str>) -> String {
    let indent = label.chars().count() + 1;
    let mut out = format!("{style}{label}{style:#}");
    let mut column = indent - 1;

    for word in words {
        let width = word.chars().count();
        // The first word always stays next to the label, even if it overflows.
        if column >= indent && column + 1 + width > WIDTH {
            let _ = write!(out, "\n{:indent$}{word}", "");
            column = indent + width;
        } else {
            let _ = write!(out, " {word}");
            column += 1 + width;
        }
    }
    out.push('\n');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn color_codes_do_not_affect_alignment() {
        let mut table = Table::new(&["GROUP", ">READY", "NOTE"]);
        table.row(["v41".into(), Cell::styled("100", GOOD), "".into()]);
        table.row(["v42-long".into(), "1".into(), "dark".into()]);
        let plain = anstream::adapter::strip_str(&table.render()).to_string();
        assert_eq!(
            plain,
            "GROUP     READY  NOTE\nv41         100\nv42-long      1  dark\n"
        );
        assert!(table.render().contains("\u{1b}[32m100\u{1b}[0m"));
    }
}
