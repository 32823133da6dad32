//! The check `growth`: the canary does not leak files, threads or memory. A level must be high and
//! still rise, so a pool that has filled passes.

use trimtab_load::scrape::names::Figure;
use trimtab_proto::v1::FigureUnit;

use super::by_metrics;
use crate::check::{Answer, Check, Context, Start, figure};
use crate::figures::{Compared, Standing};

/// The limit as a multiple of the control's level, and the least rise in the window.
const LIMITS: [(Figure, FigureUnit, f64, f64); 3] = [
    (Figure::Files, FigureUnit::Count, 1.5, 20.0),
    (Figure::Threads, FigureUnit::Count, 1.5, 20.0),
    (Figure::Memory, FigureUnit::Bytes, 2.0, 20e6),
];

/// The rise must also be this part of the control's level.
const RISE_PART_MIN: f64 = 0.1;

pub(super) fn start(start: &Start<'_>) -> Box<dyn Check> {
    by_metrics::start(start, compare)
}

fn compare(context: &Context<'_>) -> (Vec<Compared>, (Answer, String)) {
    let [canary, control] = &context.metrics;
    let (mut compared, mut missing) = (Vec::new(), Vec::new());
    for (level, unit, factor, rise) in LIMITS {
        let Some((&[before, now], &[_, usual])) =
            canary.levels.get(&level).zip(control.levels.get(&level))
        else {
            missing.push(level.noun());
            continue;
        };
        let limit = (factor * usual).max(before + rise.max(RISE_PART_MIN * usual));
        compared.push(Compared {
            figure: figure(level.noun(), unit, [now, usual, limit].map(Some)),
            subject: format!("rising level of {}", level.noun()),
            standing: Standing::of(now > limit, || true),
        });
    }
    let answer = if compared.is_empty() {
        Answer::NotJudged
    } else {
        Answer::Passed
    };
    let message = (!missing.is_empty()).then(|| {
        format!(
            "not judged, because a release has no such series: {}",
            missing.join(", ")
        )
    });
    (compared, (answer, message.unwrap_or_default()))
}
