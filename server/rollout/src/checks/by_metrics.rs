//! What the checks `cost`, `growth` and `counters` share. They decide at the end of the bake: with
//! a small share, the idle work of a process makes each call look costly.

use prost::Message;
use trimtab_proto::v1::FigureUnit;

use crate::check::{Answer, Assessment, Check, Context, Start, figure};
use crate::figures::{Compared, Standing, Waited};
use crate::step::{LONG_WINDOW, Step};

/// The calls that each release needs in the window.
const CALLS_MIN: f64 = 100.0;

/// A count may be so many times the control's. It must also differ by so many standard deviations.
const FACTOR: f64 = 1.5;
const SIGMAS: f64 = 3.0;

/// Returns the figures, and the answer if all of them are within their limits.
type Compare = fn(&Context<'_>) -> (Vec<Compared>, (Answer, String));

#[derive(Debug)]
struct ByMetrics {
    compare: Compare,
    waited: Waited,
}

pub(super) fn start(start: &Start<'_>, compare: Compare) -> Box<dyn Check> {
    Box::new(ByMetrics {
        compare,
        waited: start.decode(),
    })
}

impl Check for ByMetrics {
    fn begin_step(&mut self, _: &Step) {
        self.waited.clear();
    }

    fn assess(&mut self, context: &Context<'_>) -> Assessment {
        let step = &context.step;
        let is_due = step.needs_proof
            && context.clock.counted >= step.intervals
            && context.metrics[0].intervals >= step.intervals.min(LONG_WINDOW);
        let [canary, control] = &context.metrics;
        if let Some(message) = canary.silence(control).filter(|_| is_due) {
            return Assessment::new((Answer::Waits, message), Vec::new());
        }
        let (compared, mut otherwise) = match obstacle(context, is_due) {
            Some(message) => (Vec::new(), (Answer::NotJudged, message)),
            None => (self.compare)(context),
        };
        if let Some(subject) = self.waited.missing(&compared).filter(|_| is_due) {
            let message = format!(
                "the {subject} of {} was beyond its limit, and cannot be compared now ({})",
                context.name(),
                otherwise.1
            );
            otherwise = (Answer::Waits, message);
        } else if let (Answer::Passed, Some(problem)) = (
            otherwise.0,
            canary.problem.as_ref().or(control.problem.as_ref()),
        ) {
            let start = if otherwise.1.is_empty() {
                "the"
            } else {
                ". The"
            };
            otherwise.1 += &format!("{start} metrics of {problem}");
        }
        let (answer, figures) = self.waited.judge(context, compared, Vec::new());
        Assessment::new(
            answer
                .filter(|(answer, _)| *answer >= otherwise.0)
                .unwrap_or(otherwise),
            figures,
        )
    }

    fn state(&self) -> Vec<u8> {
        self.waited.encode_to_vec()
    }
}

fn obstacle(context: &Context<'_>, is_due: bool) -> Option<String> {
    let [canary, control] = &context.metrics;
    let problem = context
        .metrics
        .iter()
        .find_map(|release| release.problem.as_ref().filter(|_| release.is_unusable));
    Some(match (canary.instances, control.instances, problem) {
        (0, 0, _) => "give the instances --metrics".to_owned(),
        (0, ..) => format!("give the instances of {} --metrics", context.canary.group),
        (.., Some(problem)) => format!("the metrics of {problem}"),
        (_, 0, _) => format!(
            "the instances of {} have no --metrics",
            context.canary.control_names()
        ),
        _ if !is_due => "it decides at the end of the bake".to_owned(),
        _ if canary.calls.min(control.calls) < CALLS_MIN => {
            format!("each release needs {CALLS_MIN} calls between its scrapes")
        }
        _ => return None,
    })
}

/// Compares how much each release `counts` for each of its `calls`.
pub(super) fn per_call(
    name: &str,
    unit: FigureUnit,
    counts: [f64; 2],
    calls: [f64; 2],
    margin: f64,
) -> Compared {
    let [canary, control] = [0, 1].map(|side| counts[side] / calls[side]);
    let limit = FACTOR * control + margin;
    let (all, share) = (counts[0] + counts[1], calls[0] / (calls[0] + calls[1]));
    let is_beyond_chance =
        || counts[0] - all * share > SIGMAS * (all * share * (1.0 - share)).sqrt();
    Compared {
        figure: figure(name, unit, [canary, control, limit].map(Some)),
        subject: if unit == FigureUnit::Ratio {
            format!("rate of {name}")
        } else {
            format!("number of {name} for each call")
        },
        standing: Standing::of(canary > limit, is_beyond_chance),
    }
}
