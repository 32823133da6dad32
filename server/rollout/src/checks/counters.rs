//! The check `counters`: the canary counts not much more for each call in the counters of the plan.

use trimtab_load::scrape::names::Figure;
use trimtab_proto::v1::FigureUnit;

use super::by_metrics::{self, per_call};
use crate::check::{Answer, Check, Context, Start};
use crate::figures::Compared;

pub(super) fn start(start: &Start<'_>) -> Box<dyn Check> {
    by_metrics::start(start, compare)
}

fn compare(context: &Context<'_>) -> (Vec<Compared>, (Answer, String)) {
    let releases = context.metrics.each_ref();
    let (mut compared, mut answer) = (Vec::new(), (Answer::Passed, String::new()));
    for (index, name) in context.plan.counters.iter().enumerate() {
        match releases.map(|release| release.counters.get(&Figure::Named(index)).copied()) {
            [None, None] => {
                answer = (
                    Answer::NotJudged,
                    format!("neither release has the counter {name}"),
                )
            }
            [None, Some(1.0..)] => {
                answer = (
                    Answer::NotJudged,
                    format!("only the control has the counter {name}"),
                )
            }
            // Many exporters create a series when it first counts.
            counts => {
                let counts = counts.map(Option::unwrap_or_default);
                if counts == [0.0; 2] && answer.1.is_empty() {
                    answer.1 = format!("{name} has counted nothing in either release");
                }
                compared.push(per_call(
                    name,
                    FigureUnit::Unspecified,
                    counts,
                    releases.map(|release| release.calls),
                    0.0,
                ));
            }
        }
    }
    (compared, answer)
}
