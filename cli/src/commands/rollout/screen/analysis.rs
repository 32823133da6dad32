//! Shows the checks of one service: their answers, their figures and their reasons.

use std::time::Duration;

use anstyle::Style;
use trimtab_admin::percent::Percent;
use trimtab_proto::v1::{
    CheckAnswer, CheckFigure, CheckResult, FigureUnit, Rollout, RolloutTarget,
};

use crate::output::format::{format_count, format_duration};
use crate::output::table::{BAD, Cell, GOOD, NOTHING, NOTICE, PLAIN, Table, wrapped};

/// Longer names of groups do not fit into the heading of a column.
const HEADING_CHARS_MAX: usize = 10;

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
    let mut table = Table::new(&["CHECK", "ANSWER", &step, &canary, &control, ">LIMIT"]);
    let mut reasons: Vec<(String, Style, &str)> = Vec::new();
    for check in &analysis.checks {
        let (answer, style) = answer(check);
        let mut figures = check.figures.iter().map(cells);
        let first = [check.name.as_str().into(), Cell::styled(answer, style)];
        table.row_of(
            first
                .into_iter()
                .chain(figures.next().into_iter().flatten())
                .collect(),
        );
        for figure in figures {
            table.row_of(["".into(), "".into()].into_iter().chain(figure).collect());
        }
        // The headline has the reason that decides.
        if !rollout.message.contains(&check.message) {
            match reasons
                .iter_mut()
                .find(|(.., message)| *message == check.message)
            {
                Some((names, ..)) => names.extend([", ", &check.name]),
                None => reasons.push((check.name.clone(), style, &check.message)),
            }
        }
    }
    table.fit(2, 16);
    let reasons = reasons
        .iter()
        .map(|(names, style, message)| wrapped(&format!("{names}:"), *style, message));
    text + &table.render() + &String::from_iter(reasons)
}

fn answer(check: &CheckResult) -> (&'static str, Style) {
    match check.answer() {
        CheckAnswer::Passed => ("passed", GOOD),
        CheckAnswer::Waits => ("waits", NOTICE),
        CheckAnswer::Rejects => ("REJECTS", BAD),
        CheckAnswer::NotJudged => ("not judged", NOTICE),
        CheckAnswer::Unspecified => ("unknown", NOTICE),
    }
}

fn cells(figure: &CheckFigure) -> [Cell; 4] {
    let shown = |value: Option<f64>| match (value, figure.unit()) {
        (None, _) => NOTHING.to_owned(),
        (Some(count), FigureUnit::Count) => format_count(count as u64),
        (Some(part), FigureUnit::Ratio) => format!("{:.2}%", part * 100.0),
        (Some(millis), FigureUnit::Milliseconds) => {
            format_duration(Duration::from_micros((millis * 1e3) as u64))
        }
        (Some(bytes @ 1e6..), FigureUnit::Bytes) => format!("{:.0} MB", bytes / 1e6),
        (Some(bytes), FigureUnit::Bytes) => format!("{} B", format_count(bytes as u64)),
        (Some(value), FigureUnit::Unspecified) => format!("{value:.3}"),
    };
    let is_over = figure.limit.is_some() && figure.canary > figure.limit;
    [
        figure.name.as_str().into(),
        Cell::styled(shown(figure.canary), if is_over { NOTICE } else { PLAIN }),
        shown(figure.control).into(),
        shown(figure.limit).into(),
    ]
}
