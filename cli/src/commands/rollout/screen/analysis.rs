//! Shows the calls of a canary beside those of its control, with the limits.

use std::time::Duration;

use trimtab_proto::v1::{CanaryAnalysis, JudgedCalls, Rollout, RolloutTarget};

use crate::output::format::{format_count, format_duration};
use crate::output::rollout::share;
use crate::output::table::{Cell, FAINT, NOTHING, NOTICE, PLAIN, Table, wrapped};

/// Longer names of groups do not fit into the heading of a column.
const HEADING_CHARS_MAX: usize = 10;

/// The text is empty before the first interval is judged.
pub(super) fn text(rollout: &Rollout, target: &RolloutTarget) -> String {
    let (Some(analysis), Some(share)) = (&target.analysis, share(rollout)) else {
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
    let step = format!("STEP AT {share}");
    let mut table = Table::new(&[&step, &canary, &control, ">LIMIT", ""]);
    count_rows(&mut table, analysis, !rollout.plan().ignore_client_errors);
    latency_rows(&mut table, analysis);
    text + &table.render()
}

fn count_rows(table: &mut Table, analysis: &CanaryAnalysis, judges_client_errors: bool) {
    let (canary, control) = (analysis.canary(), analysis.control());
    table.row([
        "calls".into(),
        format_count(canary.calls).into(),
        format_count(control.calls).into(),
    ]);
    let tolerated = Some(analysis.tolerated_errors);
    table.row(rate_row(
        "failed",
        analysis,
        |calls| calls.errors,
        tolerated,
    ));
    if canary.client_errors > 0 || control.client_errors > 0 {
        let tolerated = judges_client_errors.then_some(analysis.tolerated_client_errors);
        let count = |calls: &JudgedCalls| calls.client_errors;
        table.row(rate_row("client errors", analysis, count, tolerated));
    }
}

/// `tolerated` is `None` if this count is not judged.
fn rate_row(
    name: &str,
    analysis: &CanaryAnalysis,
    count: fn(&JudgedCalls) -> u64,
    tolerated: Option<f64>,
) -> [Cell; 5] {
    let (canary, control) = (analysis.canary(), analysis.control());
    let seen = count(canary);
    let (limit, note) = match tolerated {
        Some(tolerated) => {
            let (seen, whole) = (format_count(seen), format_count(tolerated.round() as u64));
            let note = format!("{seen} seen, {whole} tolerated");
            (rate(tolerated, canary), note)
        }
        None => (NOTHING.to_owned(), "not judged".to_owned()),
    };
    let is_over = tolerated.is_some_and(|tolerated| seen as f64 > tolerated.round());
    [
        name.into(),
        canary_cell(rate(seen as f64, canary), is_over),
        rate(count(control) as f64, control).into(),
        limit.into(),
        Cell::styled(note, FAINT),
    ]
}

fn rate(count: f64, of: &JudgedCalls) -> String {
    match of.calls {
        0 => NOTHING.to_owned(),
        calls => format!("{:.2}%", count / calls as f64 * 100.0),
    }
}

fn latency_rows(table: &mut Table, analysis: &CanaryAnalysis) {
    let (canary, control) = (analysis.canary(), analysis.control());
    let both = |latency: fn(&JudgedCalls) -> Option<Duration>| [latency(canary), latency(control)];
    let (p50, p95) = (
        both(JudgedCalls::latency_p50),
        both(JudgedCalls::latency_p95),
    );
    let mean = both(JudgedCalls::latency_mean);
    if canary.latency_p50.is_some() {
        table.row(latency_row(
            "p50",
            "",
            p50,
            analysis.latency_p50_limit(),
            "",
        ));
        table.row(latency_row(
            "p95",
            "",
            p95,
            analysis.latency_p95_limit(),
            "",
        ));
    } else if canary.latency_mean.is_some() {
        let (limit, note) = (
            analysis.latency_mean_limit(),
            "estimated from calls in flight",
        );
        table.row(latency_row("mean latency", "~", mean, limit, note));
    } else {
        let note = "unknown: too few reports";
        table.row(latency_row("latency", "", [None, None], None, note));
    }
}

/// `prefix` stands before each latency.
fn latency_row(
    name: &str,
    prefix: &str,
    [canary, control]: [Option<Duration>; 2],
    limit: Option<Duration>,
    note: &str,
) -> [Cell; 5] {
    let shown = |latency: Option<Duration>| match latency {
        Some(latency) => format!("{prefix}{}", format_duration(latency)),
        None => NOTHING.to_owned(),
    };
    [
        name.into(),
        canary_cell(shown(canary), limit.is_some() && canary > limit),
        shown(control).into(),
        shown(limit).into(),
        Cell::styled(note, FAINT),
    ]
}

fn canary_cell(text: String, is_over_limit: bool) -> Cell {
    Cell::styled(text, if is_over_limit { NOTICE } else { PLAIN })
}
