//! The rule for all figures that cannot roll back. Such a figure makes a step wait if it is beyond
//! its limit, and the canary is worse beyond chance. Then only a value within the limit ends that.

use prost::Message;
use trimtab_proto::v1::{CheckFigure, FigureUnit};

use crate::check::{Answer, Context, percent};
use crate::statistics::sign_test;

/// The most figures of methods that a check shows, and remembers.
pub(crate) const METHODS_SHOWN: usize = 3;

/// One figure of both releases.
#[derive(Debug)]
pub(crate) struct Compared {
    pub(crate) figure: CheckFigure,
    /// Its name in a sentence, such as "mean latency of GET /cart".
    pub(crate) subject: String,
    pub(crate) standing: Standing,
}

/// Of several figures, the last in this order decides. All but the first are beyond their limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    Within,
    MayBeChance,
    TooFewCalls,
    /// It is within its limit without one set of sticky users.
    OneSet,
    Worse,
}

/// The subjects for which this step has waited beyond its time.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Waited(#[prost(string, repeated, tag = "1")] Vec<String>);

impl Standing {
    /// For a figure beyond its limit, by its values in each interval. Higher is worse.
    pub(crate) fn of_intervals(intervals: &[[f64; 2]]) -> Standing {
        if intervals.len() < sign_test::INTERVALS_MIN {
            Standing::TooFewCalls
        } else {
            Standing::of(true, || sign_test::is_worse(intervals.iter().copied()))
        }
    }

    pub(crate) fn of(is_beyond_limit: bool, is_beyond_chance: impl FnOnce() -> bool) -> Standing {
        match is_beyond_limit.then(is_beyond_chance) {
            None => Standing::Within,
            Some(false) => Standing::MayBeChance,
            Some(true) => Standing::Worse,
        }
    }
}

impl Waited {
    /// A subject that has made the step wait, and is not among these figures.
    pub(crate) fn missing(&self, figures: &[Compared]) -> Option<&String> {
        self.0
            .iter()
            .find(|subject| figures.iter().all(|compared| compared.subject != **subject))
    }

    /// Judges the figures `in_all` and `by_method`. Returns the answer, unless all are within their
    /// limits, and the figures to show.
    pub(crate) fn judge(
        &mut self,
        context: &Context<'_>,
        mut in_all: Vec<Compared>,
        mut by_method: Vec<Compared>,
    ) -> (Option<(Answer, String)>, Vec<CheckFigure>) {
        for compared in in_all.iter_mut().chain(&mut by_method) {
            if matches!(
                compared.standing,
                Standing::MayBeChance | Standing::TooFewCalls
            ) && self.0.contains(&compared.subject)
            {
                compared.standing = Standing::Worse;
            }
        }
        // Among 20 methods, some are always beyond a limit by chance.
        by_method.retain(|compared| compared.standing >= Standing::OneSet);
        by_method.sort_by_key(|compared| compared.standing != Standing::Worse);
        in_all.extend(by_method.into_iter().take(METHODS_SHOWN));
        if context.clock.counted >= context.step.intervals {
            for compared in in_all
                .iter()
                .filter(|compared| compared.standing == Standing::Worse)
            {
                if !self.0.contains(&compared.subject) && self.0.len() < 4 * METHODS_SHOWN {
                    self.0.push(compared.subject.clone());
                }
            }
        }
        let decisive = in_all.iter().rev().max_by_key(|compared| compared.standing);
        let answer = decisive.and_then(|compared| compared.answer(context));
        (
            answer,
            in_all.into_iter().map(|compared| compared.figure).collect(),
        )
    }
}

impl Compared {
    fn answer(&self, context: &Context<'_>) -> Option<(Answer, String)> {
        let (answer, remark) = match self.standing {
            Standing::Within => return None,
            Standing::MayBeChance => (Answer::Passed, ". That may be chance"),
            Standing::TooFewCalls => (
                Answer::NeedsCalls,
                ". More calls must show whether that is chance",
            ),
            Standing::OneSet => (Answer::NotJudged, ". One sticky user can be the cause"),
            Standing::Worse => (Answer::Waits, ""),
        };
        let figure = &self.figure;
        let [canary, control, limit] =
            [figure.canary(), figure.control(), figure.limit()].map(|value| match figure.unit() {
                FigureUnit::Milliseconds if value < 1.0 => format!("{value:.2} ms"),
                FigureUnit::Milliseconds => format!("{value:.1} ms"),
                FigureUnit::Ratio => percent(value),
                FigureUnit::Bytes if value >= 1e6 => format!("{:.0} MB", value / 1e6),
                FigureUnit::Bytes => format!("{value:.0} bytes"),
                FigureUnit::Count => format!("{value:.0}"),
                FigureUnit::Unspecified => format!("{value:.3}"),
            });
        let (subject, name, controls) = (
            &self.subject,
            context.name(),
            context.canary.control_names(),
        );
        Some((
            answer,
            format!(
                "the {subject} of {name} is {canary}, that of {controls} {control}, and the limit {limit}{remark}"
            ),
        ))
    }
}

/// Names the methods that could not be compared. Empty without any.
pub(crate) fn not_judged<'a>(mut methods: impl Iterator<Item = &'a str>) -> String {
    let named = Vec::from_iter(methods.by_ref().take(METHODS_SHOWN)).join(", ");
    match methods.count() {
        _ if named.is_empty() => named,
        0 => format!("too few calls to judge {named}"),
        more => format!("too few calls to judge {named}, and {more} more"),
    }
}
