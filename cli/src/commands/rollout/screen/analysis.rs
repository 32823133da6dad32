//! Renders one service's canary analysis: each signal's verdict, metrics and explanation.

use std::time::Duration;

use anstyle::Style;
use trimtab_admin::percent::Percent;
use trimtab_proto::v1::{
    Metric, MetricUnit, Rollout, RolloutCause, RolloutTarget, SignalResult, SignalVerdict,
};

use crate::output::format::{format_count, format_duration};
use crate::output::table::{BAD, Cell, DIM, GOOD, NOTICE, PLACEHOLDER, PLAIN, Table, wrapped};

/// Longest group name that fits in a column heading.
const HEADING_CHARS_MAX: usize = 10;

/// Which signals to show metric values for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::commands::rollout) enum Detail {
    /// Only failing signals or, if there are none, inconclusive ones.
    Relevant,
    All,
}

/// Renders one target's analysis, which is empty until the first interval has been evaluated.
pub(super) fn render(rollout: &Rollout, target: &RolloutTarget, detail: Detail) -> String {
    let Some(analysis) = &target.analysis else {
        return String::new();
    };
    let signals = || analysis.signals.iter();
    let has_failure = signals().any(|signal| signal.verdict() == SignalVerdict::Fail);
    let (shown, collapsed): (Vec<_>, Vec<_>) = signals().partition(|signal| {
        let is_relevant = match signal.verdict() {
            SignalVerdict::Pass | SignalVerdict::Skipped => false,
            SignalVerdict::Inconclusive => !has_failure,
            SignalVerdict::Fail | SignalVerdict::Unspecified => true,
        };
        detail == Detail::All || is_relevant
    });
    let (service_signals, release_signals): (Vec<_>, Vec<_>) = shown
        .iter()
        .copied()
        .partition(|signal| signal.name == "service");

    let mut text = String::new();
    let mut headings = [target.canary.clone(), target.controls.join("+")];
    let fits = |name: &String| name.chars().count() <= HEADING_CHARS_MAX;
    if rollout.targets.len() > 1 || !headings.iter().all(fits) {
        let [canary, control] = &headings;
        let legend = format!("canary {canary}, control {control}");
        text += &wrapped(&format!("{}:", target.service), PLAIN, &legend);
        headings = ["CANARY".to_owned(), "CONTROL".to_owned()];
    }

    let step = format!("AT {}", Percent::from_basis_points(analysis.basis_points));
    text += &render_table(&release_signals, &step, &headings);
    // The `service` signal compares all traffic with the baseline rather than the canary with the
    // control, so it needs its own column headings.
    text += &render_table(
        &service_signals,
        &step,
        &["ALL REQUESTS".to_owned(), "BASELINE".to_owned()],
    );

    text += &render_explanations(&shown, &rollout.message);

    text += &render_signal_names(&collapsed, SignalVerdict::Inconclusive);
    // Without traffic, a signal passes only because it has seen nothing.
    if rollout.cause() != RolloutCause::NoData {
        text += &render_signal_names(&collapsed, SignalVerdict::Pass);
    }
    text + &render_signal_names(&collapsed, SignalVerdict::Skipped)
}

/// Renders one row per metric, or nothing if `signals` is empty. `headings` label the two compared
/// values.
fn render_table(signals: &[&SignalResult], step: &str, headings: &[String; 2]) -> String {
    if signals.is_empty() {
        return String::new();
    }

    let [value, compared] = headings.each_ref().map(|heading| format!(">{heading}"));
    let mut table = Table::new(&["SIGNAL", "VERDICT", step, &value, &compared, ">THRESHOLD"]);
    for signal in signals {
        let (verdict, style) = verdict_label(signal.verdict());
        let mut metrics = signal.metrics.iter().map(metric_cells);

        // Only a signal's first row shows its name and verdict.
        let mut first_row = vec![signal.name.as_str().into(), Cell::styled(verdict, style)];
        if let Some(cells) = metrics.next() {
            first_row.extend(cells);
        }
        table.row_from_vec(first_row);

        for cells in metrics {
            let mut row = vec![Cell::from(""), Cell::from("")];
            row.extend(cells);
            table.row_from_vec(row);
        }
    }
    table.fit(2, 14);
    table.render()
}

/// Renders the explanations that aren't already in `headline`, merging identical ones.
fn render_explanations(signals: &[&SignalResult], headline: &str) -> String {
    let mut paragraphs: Vec<(String, &SignalResult)> = Vec::new();
    for signal in signals
        .iter()
        .filter(|signal| !headline.contains(&signal.message))
    {
        match paragraphs
            .iter_mut()
            .find(|(_, first)| first.message == signal.message)
        {
            Some((names, _)) => names.extend([", ", &signal.name]),
            None => paragraphs.push((signal.name.clone(), signal)),
        }
    }

    paragraphs
        .iter()
        .map(|(names, signal)| {
            let (_, style) = verdict_label(signal.verdict());
            wrapped(&format!("{names}:"), style, &signal.message)
        })
        .collect()
}

/// Lists the signals with the given verdict, or returns an empty string if there are none.
fn render_signal_names(signals: &[&SignalResult], verdict: SignalVerdict) -> String {
    let names: Vec<&str> = signals
        .iter()
        .filter(|signal| signal.verdict() == verdict)
        .map(|signal| signal.name.as_str())
        .collect();
    if names.is_empty() {
        return String::new();
    }
    let (label, style) = verdict_label(verdict);
    wrapped(&format!("{label}:"), style, &names.join(", "))
}

fn verdict_label(verdict: SignalVerdict) -> (&'static str, Style) {
    match verdict {
        SignalVerdict::Pass => ("pass", GOOD),
        SignalVerdict::Inconclusive => ("inconclusive", NOTICE),
        SignalVerdict::Fail => ("fail", BAD),
        SignalVerdict::Skipped => ("skipped", DIM),
        SignalVerdict::Unspecified => ("unknown", NOTICE),
    }
}

fn metric_cells(metric: &Metric) -> [Cell; 4] {
    let format_value = |value: Option<f64>| match (value, metric.unit()) {
        (None, _) => PLACEHOLDER.to_owned(),
        (Some(count), MetricUnit::Count) => format_count(count as u64),
        (Some(ratio), MetricUnit::Ratio) => format!("{:.2}%", ratio * 100.0),
        (Some(millis), MetricUnit::Milliseconds) => {
            format_duration(Duration::from_micros((millis * 1e3) as u64))
        }
        (Some(bytes @ 1e6..), MetricUnit::Bytes) => format!("{:.0} MB", bytes / 1e6),
        (Some(bytes), MetricUnit::Bytes) => format!("{} B", format_count(bytes as u64)),
        (Some(value), MetricUnit::Unspecified) if value > 0.0 && value < 0.01 => {
            format!("{value:.6}")
        }
        (Some(value), MetricUnit::Unspecified) => format!("{value:.3}"),
    };
    [
        metric.name.as_str().into(),
        Cell::styled(
            format_value(metric.canary),
            if metric.exceeds_threshold {
                NOTICE
            } else {
                PLAIN
            },
        ),
        format_value(metric.control).into(),
        format_value(metric.threshold).into(),
    ]
}
