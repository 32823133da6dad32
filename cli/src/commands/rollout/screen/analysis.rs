//! Shows the signals of one service: their answers, their metrics and their reasons.

use std::time::Duration;

use anstyle::Style;
use trimtab_admin::percent::Percent;
use trimtab_proto::v1::{
    Metric, MetricUnit, Rollout, RolloutTarget, SignalResult, SignalRule, SignalVerdict,
};

use crate::output::format::{format_count, format_duration};
use crate::output::table::{BAD, Cell, DIM, GOOD, NOTICE, PLACEHOLDER, PLAIN, Table, wrapped};

/// Longer names of groups do not fit into the heading of a column.
const HEADING_CHARS_MAX: usize = 10;

/// Lists the signals of a plan, each with what it compares and its threshold.
pub(in crate::commands::rollout) fn rules(signals: &[SignalRule]) -> String {
    let mut text = wrapped(
        "signals:",
        DIM,
        "a canary is worse if it exceeds both the ratio to its control and the margin",
    );
    for SignalRule {
        name,
        compares,
        threshold,
    } in signals
    {
        text += &wrapped(
            &format!("{name}:"),
            PLAIN,
            &format!("{compares}. Threshold: {threshold}"),
        );
    }
    text
}

/// Which signals a verdict shows with their values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::commands::rollout) enum Detail {
    /// Only the signals that are worse or inconclusive.
    Relevant,
    All,
}

/// Shows the analysis of one target. The text is empty before the first interval is judged.
pub(super) fn text(rollout: &Rollout, target: &RolloutTarget, detail: Detail) -> String {
    let Some(analysis) = &target.analysis else {
        return String::new();
    };
    let (shown, collapsed): (Vec<_>, Vec<_>) = analysis.signals.iter().partition(|signal| {
        let is_settled = matches!(
            signal.verdict(),
            SignalVerdict::Pass | SignalVerdict::Skipped
        );
        detail == Detail::All || !is_settled
    });
    let (service_signals, release_signals): (Vec<_>, Vec<_>) = shown
        .iter()
        .copied()
        .partition(|signal| signal.name == "service");

    let mut text = String::new();
    let mut headings = [target.canary.clone(), target.controls.join("+")];
    let fits = |name: &String| name.chars().count() <= HEADING_CHARS_MAX;
    if rollout.targets.len() > 1 || !headings.iter().all(fits) {
        let legend = format!("canary {}, control {}", headings[0], headings[1]);
        text += &wrapped(&format!("{}:", target.service), PLAIN, &legend);
        headings = ["CANARY".to_owned(), "CONTROL".to_owned()];
    }

    let step = format!("AT {}", Percent::from_basis_points(analysis.basis_points));
    text += &table(&release_signals, &step, &headings);
    // The signal `service` compares all calls with the baseline. It gets its own table, because
    // under the names of the releases its values would be misread.
    text += &table(
        &service_signals,
        &step,
        &["ALL CALLS".to_owned(), "BASELINE".to_owned()],
    );

    // A reason that the headline already has is not repeated. An empty problem is contained in any
    // headline, so it is skipped too.
    if !rollout.message.contains(&analysis.control_problem) {
        text += &wrapped("the control is worse:", BAD, &analysis.control_problem);
    }
    text += &reasons(&shown, &rollout.message);

    text += &names(&collapsed, SignalVerdict::Pass, "passes:", GOOD);
    text + &names(&collapsed, SignalVerdict::Skipped, "not judged:", DIM)
}

/// Shows one row for each metric. `headings` name the columns of the two compared values. The text
/// is empty without signals.
fn table(signals: &[&SignalResult], step: &str, headings: &[String; 2]) -> String {
    if signals.is_empty() {
        return String::new();
    }

    let [value, compared] = headings.each_ref().map(|heading| format!(">{heading}"));
    let mut table = Table::new(&["SIGNAL", "ANSWER", step, &value, &compared, ">THRESHOLD"]);
    for signal in signals {
        let (verdict, style) = verdict_label(signal);
        let mut metrics = signal.metrics.iter().map(cells);

        let mut first = vec![signal.name.as_str().into(), Cell::styled(verdict, style)];
        first.extend(metrics.next().into_iter().flatten());
        table.row_from_vec(first);
        for metric in metrics {
            table.row_from_vec(["".into(), "".into()].into_iter().chain(metric).collect());
        }
    }
    table.fit(2, 14);
    table.render()
}

/// The reasons that are not in the `headline`. Signals with the same reason share a paragraph.
fn reasons(signals: &[&SignalResult], headline: &str) -> String {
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
        .map(|(names, first)| wrapped(&format!("{names}:"), verdict_label(first).1, &first.message))
        .collect()
}

/// One line with the names of the signals that have this answer. Empty if none has.
fn names(signals: &[&SignalResult], verdict: SignalVerdict, label: &str, style: Style) -> String {
    let names: Vec<&str> = signals
        .iter()
        .filter(|signal| signal.verdict() == verdict)
        .map(|signal| signal.name.as_str())
        .collect();
    if names.is_empty() {
        return String::new();
    }
    wrapped(label, style, &names.join(", "))
}

fn verdict_label(signal: &SignalResult) -> (&'static str, Style) {
    match signal.verdict() {
        SignalVerdict::Pass => ("passes", GOOD),
        SignalVerdict::Inconclusive => ("inconclusive", NOTICE),
        SignalVerdict::Fail => ("WORSE", BAD),
        SignalVerdict::Skipped => ("not judged", DIM),
        SignalVerdict::Unspecified => ("unknown", NOTICE),
    }
}

fn cells(metric: &Metric) -> [Cell; 4] {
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
