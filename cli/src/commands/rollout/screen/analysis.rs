//! Shows the signals of one service: their answers, their metrics and their reasons.

use std::time::Duration;

use anstyle::Style;
use trimtab_admin::percent::Percent;
use trimtab_proto::v1::{
    Metric, MetricUnit, Rollout, RolloutTarget, SignalAnswer, SignalResult, SignalRule,
};

use crate::output::format::{format_count, format_duration};
use crate::output::table::{BAD, Cell, FAINT, GOOD, NOTHING, NOTICE, PLAIN, Table, wrapped};

/// Longer names of groups do not fit into the heading of a column.
const HEADING_CHARS_MAX: usize = 10;

/// Lists the signals of a plan, each with what it compares and its threshold.
pub(in crate::commands::rollout) fn rules(signals: &[SignalRule]) -> String {
    let mut text = wrapped(
        "signals:",
        FAINT,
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

/// The text is empty before the first interval is judged.
pub(super) fn text(rollout: &Rollout, target: &RolloutTarget) -> String {
    let Some(analysis) = &target.analysis else {
        return String::new();
    };
    let names = [target.canary.clone(), target.controls.join("+")];
    let fits = |name: &String| name.chars().count() <= HEADING_CHARS_MAX;
    let mut text = String::new();
    let [canary, control] = if rollout.targets.len() == 1 && names.iter().all(fits) {
        names.map(|name| format!(">{name}"))
    } else {
        let legend = format!("canary {}, control {}", names[0], names[1]);
        text = wrapped(&format!("{}:", target.service), PLAIN, &legend);
        [">CANARY".to_owned(), ">CONTROL".to_owned()]
    };
    let step = format!("AT {}", Percent::from_basis_points(analysis.basis_points));
    let mut table = Table::new(&["SIGNAL", "ANSWER", &step, &canary, &control, ">THRESHOLD"]);
    let mut reasons: Vec<(String, Style, &str)> = Vec::new();
    for signal in &analysis.signals {
        let (answer, style) = answer(signal);
        let mut metrics = signal.metrics.iter().map(cells);
        let first = [signal.name.as_str().into(), Cell::styled(answer, style)];
        table.row_of(
            first
                .into_iter()
                .chain(metrics.next().into_iter().flatten())
                .collect(),
        );
        for metric in metrics {
            table.row_of(["".into(), "".into()].into_iter().chain(metric).collect());
        }
        // The headline has the reason that decides.
        if !rollout.message.contains(&signal.message) {
            match reasons
                .iter_mut()
                .find(|(.., message)| *message == signal.message)
            {
                Some((names, ..)) => names.extend([", ", &signal.name]),
                None => reasons.push((signal.name.clone(), style, &signal.message)),
            }
        }
    }
    table.fit(2, 14);
    let mut signals = analysis.signals.iter();
    if signals.any(|signal| signal.name == "service" && !signal.metrics.is_empty()) {
        let legend = "its columns show both releases together, and their baseline";
        reasons.push(("service".to_owned(), FAINT, legend));
    }
    if !rollout.message.contains(&analysis.control_problem) {
        reasons.insert(
            0,
            (
                "the control is worse".to_owned(),
                BAD,
                &analysis.control_problem,
            ),
        );
    }
    let reasons = reasons
        .iter()
        .map(|(names, style, message)| wrapped(&format!("{names}:"), *style, message));
    text + &table.render() + &String::from_iter(reasons)
}

fn answer(signal: &SignalResult) -> (&'static str, Style) {
    match signal.answer() {
        SignalAnswer::Passes => ("passes", GOOD),
        SignalAnswer::Inconclusive => ("inconclusive", NOTICE),
        SignalAnswer::Worse => ("WORSE", BAD),
        SignalAnswer::NotJudged => ("not judged", FAINT),
        SignalAnswer::Unspecified => ("unknown", NOTICE),
    }
}

fn cells(metric: &Metric) -> [Cell; 4] {
    let shown = |value: Option<f64>| match (value, metric.unit()) {
        (None, _) => NOTHING.to_owned(),
        (Some(count), MetricUnit::Count) => format_count(count as u64),
        (Some(part), MetricUnit::Ratio) => format!("{:.2}%", part * 100.0),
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
            shown(metric.canary),
            if metric.is_beyond { NOTICE } else { PLAIN },
        ),
        shown(metric.control).into(),
        shown(metric.threshold).into(),
    ]
}
