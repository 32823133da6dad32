//! Formats benchmark results as Markdown or JSON.

use std::fmt::{self, Write};

use serde::Serialize;

use crate::host_info::HostInfo;
use crate::results::{Results, Row};
use crate::workloads::Profile;

/// The plaintext Trimtab backend's name. Bounds only apply to it and [`TRIMTAB_TLS`].
pub(crate) const TRIMTAB: &str = "trimtab";
pub(crate) const TRIMTAB_TLS: &str = "trimtab-tls";

/// Returns whether `backend` is under test, rather than a reference to compare Trimtab with.
pub(crate) fn is_trimtab(backend: &str) -> bool {
    [TRIMTAB, TRIMTAB_TLS].contains(&backend)
}

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) host: HostInfo,
    pub(crate) profile: Profile,
    pub(crate) backends: Vec<BackendInfo>,
    pub(crate) failures: Vec<FailedRun>,
    /// The workloads that got extra rounds because they missed a bound.
    pub(crate) extended: Vec<&'static str>,
    #[serde(flatten)]
    pub(crate) results: Results,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct BackendInfo {
    pub(crate) name: &'static str,
    pub(crate) version: String,
    pub(crate) durability: &'static str,
}

#[derive(Debug, Serialize)]
pub(crate) struct FailedRun {
    pub(crate) backend: &'static str,
    pub(crate) message: String,
}

impl Report {
    /// Renders the host details, backend versions and a table of medians and ranges for each
    /// workload.
    pub(crate) fn markdown(&self) -> String {
        let mut text = String::new();
        // Writing to a `String` can't fail.
        let _written = self.write(&mut text);
        text
    }

    fn write(&self, out: &mut String) -> fmt::Result {
        writeln!(out, "{}; {} rounds.\n", self.host, self.profile.rounds)?;
        if !self.extended.is_empty() {
            let names = self.extended.join(", ");
            writeln!(out, "Extra rounds after missing a bound: {names}.\n")?;
        }

        writeln!(
            out,
            "| backend | version | persisted before acknowledging a write |"
        )?;
        writeln!(out, "|---|---|---|")?;
        for backend in &self.backends {
            let BackendInfo {
                name,
                version,
                durability,
            } = backend;
            writeln!(out, "| {name} | {version} | {durability} |")?;
        }

        let rows = &self.results.rows;
        for workload in rows.chunk_by(|a, b| a.workload == b.workload) {
            write!(out, "\n| {} | |", workload[0].workload)?;
            for backend in &self.backends {
                write!(out, " {} |", backend.name)?;
            }
            writeln!(out, "\n|---|---|{}", "---:|".repeat(self.backends.len()))?;

            for row in workload {
                let cells = self
                    .backends
                    .iter()
                    .map(|backend| format_cell(row, backend.name));
                let cells: Vec<String> = cells.collect();
                writeln!(
                    out,
                    "| {} | {} | {} |",
                    row.case,
                    row.metric,
                    cells.join(" | ")
                )?;
            }
        }

        writeln!(out)?;
        for failure in &self.failures {
            writeln!(out, "- {}", failure.message)?;
        }
        Ok(())
    }
}

fn format_cell(row: &Row, backend: &str) -> String {
    let Some(spread) = row.spread(backend) else {
        return String::new();
    };

    let min = format_number(spread.min);
    let median = format_number(spread.median);
    let max = format_number(spread.max);
    if min == max {
        median
    } else {
        format!("{median} ({min}–{max})")
    }
}

/// Formats a value with three digits, or as an integer with thousands separators if it's 1,000 or
/// more.
pub(crate) fn format_number(value: f64) -> String {
    match value.abs() {
        1_000.0.. => format_with_separators(value.round() as u64),
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        0.0 => "0".to_owned(),
        _ => format!("{value:.2}"),
    }
}

/// Formats an integer with thousands separators, such as `1,234,567`.
pub(crate) fn format_with_separators(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.char_indices() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_use_three_digits_or_thousands_separators() {
        let shown = [0.0, 0.1234, 1.5, 12.34, 123.4, 1_234.5, 1_234_567.0].map(format_number);
        let expected = ["0", "0.12", "1.50", "12.3", "123", "1,235", "1,234,567"];
        assert_eq!(shown, expected);
    }
}
