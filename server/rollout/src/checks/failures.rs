//! The check `failures`: the canary fails no more calls than tolerated. `statuses` uses the same
//! rules for client errors and for redirects.
//!
//! | the step waits while | because |
//! |---|---|
//! | an instance is proven faulty, and still fails | no other rule sees its excused faults |
//! | the last minute has more faults than tolerated | the evidence may not be complete yet |
//! | the whole step has clearly more | a later minute without faults does not undo them |
//! | in the bake: a zone with a faulty instance has no sound one | the release may fail there |
//! | in the bake: failures are not proven to be within the margin | few calls show nothing |
//! | at the end of the bake: one method has clearly more | the other methods can hide it |

mod by_method;
mod excuses;
mod totals;

use prost::Message;
use trimtab_load::rate::{Fault, Rate, clearly_exceeds, replaces_successes};
use trimtab_load::window::{RateWindow, Window};
use trimtab_proto::v1::FigureUnit;

use self::by_method::{ByMethod, Stored};
use self::excuses::{Excused, Excuses};
use self::totals::Totals;
use crate::check::{Answer, Assessment, Check, Context, Start, figure, part, percent, ready};
use crate::sample::Interval;
use crate::statistics::failure_test::{FailureTest, TestState};
use crate::statistics::fisher_test;
use crate::step::{LONG_WINDOW, MINUTE, Step};

/// So many faults beyond the tolerated ones do not delay a step.
const CALM_EXCESS: f64 = 3.0;

/// A whole step is clearly above its limit with this many more of its calls. With less, a short
/// outage of one machine would hold a step with few calls.
const STEP_MARGIN: f64 = 0.01;

/// The calls that a proof needs if none fails.
const PROOF_CALLS_MIN: u64 = 600;

#[derive(Debug)]
pub(super) struct Failures {
    fault: Fault,
    test: FailureTest,
    excuses: Excuses,
    by_method: ByMethod,
    step: Totals,
    last_minute: Window<Totals>,
    identities: RateWindow<String>,
    has_new_evidence: bool,
}

#[derive(Message)]
struct State {
    #[prost(message, required, tag = "1")]
    test: TestState,
    #[prost(message, required, tag = "2")]
    excused: Excused,
    #[prost(message, required, tag = "3")]
    step: Totals,
    #[prost(message, required, tag = "4")]
    by_method: Stored,
}

pub(super) fn start(start: &Start<'_>) -> Box<dyn Check> {
    Box::new(Failures::new(Fault::Failure, start))
}

impl Check for Failures {
    fn begin_step(&mut self, _: &Step) {
        self.test.begin_step();
        self.step = Totals::default();
        self.last_minute.clear();
        self.by_method = ByMethod::new(self.fault, Stored::default());
    }

    fn add(&mut self, context: &Context<'_>, interval: &Interval<'_>) {
        let [canary, control] = self.excuses.add(context, interval);
        let (counted, tolerated) = self.test.add(&canary, &control);
        let totals = Totals {
            calls: canary.rate.calls,
            faults: canary.rate.faults,
            counted,
            tolerated,
            unreachable: interval.canary.load.unreachable,
            control_calls: control.rate.calls,
            control_faults: control.rate.faults,
            unsuccessful: Rate::unsuccessful(&interval.canary.load).faults,
            control_unsuccessful: Rate::unsuccessful(&interval.control.load).faults,
        };
        self.by_method.add(interval);
        self.has_new_evidence = totals.faults as f64 > tolerated && self.does_harm(&totals);
        self.step = self.step.plus(&totals);
        match self.last_minute.newest_mut() {
            // Silence must not push faults out of the window.
            Some(newest) if context.clock.silent > 0 => *newest = newest.plus(&totals),
            _ => drop(self.last_minute.push(totals)),
        }
        let identities = interval.canary.identities.iter();
        self.identities.push(
            identities
                .map(|&(name, load)| (name.clone(), self.fault.rate(load)))
                .collect(),
        );
    }

    fn assess(&mut self, context: &Context<'_>) -> Assessment {
        let minute = self
            .last_minute
            .iter()
            .fold(Totals::default(), Totals::plus);
        let is_calm =
            minute.faults as f64 <= minute.tolerated + CALM_EXCESS || !self.does_harm(&minute);
        let counts = if is_calm {
            self.describe(context, &self.step, "in this step")
        } else {
            self.describe(context, &minute, "most recently")
        };
        let step = &self.step;
        let is_above = self.does_harm(step)
            && clearly_exceeds(
                step.counted,
                step.tolerated + STEP_MARGIN * step.calls as f64,
            );
        let wait = (self
            .excuses
            .faulty_instance(context, is_calm, step.limit().unwrap_or(0.0)))
        .or_else(|| (!is_calm || is_above).then(|| counts.clone()))
        .or_else(|| self.excuses.untested_zone(context));
        // The figure has the limit that the message names.
        let limit = self
            .proof_limit(context)
            .filter(|_| wait.is_none())
            .or(step.limit());
        let excused = (step.faults as f64 - step.counted) / step.calls.max(1) as f64;
        let (by_method, mut figures) = self.by_method.assess(context, excused);
        let answers = [
            self.no_data(context),
            self.missing_proof(context),
            by_method,
            wait.map(|message| (Answer::Waits, message)),
        ];
        let answer = answers
            .into_iter()
            .flatten()
            .max_by_key(|(answer, _)| *answer);
        let (answer, message) = answer.unwrap_or_else(|| (Answer::Passed, self.excuses.describe()));
        let values = [part(step.canary()), part(step.control()), limit];
        figures.insert(0, figure(self.fault.noun(), FigureUnit::Ratio, values));
        // A smaller number than an e-value is an e-value too.
        let has_harmed = |totals: &Totals| {
            self.does_harm(totals) && fisher_test::is_worse_at_any_time(totals.unsuccessful())
        };
        let counts_against =
            self.fault == Fault::Failure || has_harmed(step) || has_harmed(&minute);
        Assessment {
            evidence: if counts_against {
                self.test.evidence()
            } else {
                0.0
            },
            rejection: counts + &self.sources(context),
            must_store: std::mem::take(&mut self.has_new_evidence),
            ..Assessment::new((answer, self.with_left_out(context, message)), figures)
        }
    }

    fn state(&self) -> Vec<u8> {
        let state = State {
            test: self.test.state.clone(),
            excused: self.excuses.excused.clone(),
            step: self.step,
            by_method: self.by_method.stored(),
        };
        state.encode_to_vec()
    }
}

impl Failures {
    pub(super) fn new(fault: Fault, start: &Start<'_>) -> Self {
        let state: State = start.decode();
        let mut test = FailureTest::default();
        test.state = state.test;
        Self {
            fault,
            test,
            excuses: Excuses::new(fault, state.excused),
            step: state.step,
            by_method: ByMethod::new(fault, state.by_method),
            last_minute: Window::new(MINUTE),
            identities: RateWindow::new(LONG_WINDOW),
            has_new_evidence: false,
        }
    }

    /// A client error or a redirect does harm only in place of a success.
    fn does_harm(&self, totals: &Totals) -> bool {
        self.fault == Fault::Failure
            || replaces_successes([totals.canary(), totals.control()], totals.unsuccessful())
    }

    fn with_left_out(&self, context: &Context<'_>, message: String) -> String {
        if self.fault != Fault::Failure || context.left_out.is_empty() {
            return message;
        }
        let digits = Vec::from_iter(context.left_out.iter().map(u8::to_string)).join(" or ");
        let start = if message.is_empty() {
            "sticky"
        } else {
            ". Sticky"
        };
        format!(
            "{message}{start} users whose bucket ends in {digits} do not count, because they have most error statuses"
        )
    }

    fn needs_proof(&self, context: &Context<'_>) -> bool {
        context.step.needs_proof && self.fault == Fault::Failure
    }

    fn proof_limit(&self, context: &Context<'_>) -> Option<f64> {
        let proof = &self.test.state.proof;
        (self.needs_proof(context) && proof.calls > 0.0).then(|| proof.allowed() / proof.calls)
    }

    fn missing_proof(&self, context: &Context<'_>) -> Option<(Answer, String)> {
        let proof = &self.test.state.proof;
        if !self.needs_proof(context) || proof.bound() <= proof.allowed() {
            return None;
        }
        let (name, calls) = (context.name(), self.step.calls);
        let [failed, bound, limit] = [proof.failed, proof.bound(), proof.allowed()]
            .map(|count| percent(count / proof.calls));
        Some(if proof.failed > proof.allowed() {
            let [own, other] =
                [self.step.canary(), self.step.control()].map(|rate| percent(rate.part()));
            let message = format!(
                "{name} failed {own} of its calls, and {} {other}. With less weight for outages \
                 and faulty instances it is {failed}, and the bake allows {limit}",
                context.canary.control_names()
            );
            (Answer::Waits, message)
        } else if calls < PROOF_CALLS_MIN {
            let message =
                format!("{name} had {calls} calls, and the bake needs at least {PROOF_CALLS_MIN}");
            (Answer::NeedsCalls, message)
        } else if proof.calls == 0.0 {
            let control = context.canary.control_names();
            (
                Answer::NeedsCalls,
                format!("{control} had no call to compare {name} with"),
            )
        } else {
            let message = format!(
                "{name} failed {failed} of its calls, but its true rate may be {bound}. The bake \
                 waits until that is below {limit}"
            );
            (Answer::NeedsCalls, message)
        })
    }

    fn no_data(&self, context: &Context<'_>) -> Option<(Answer, String)> {
        let message = match context.calls {
            _ if self.step.calls > 0 => return None,
            [0, _] => format!("no call to {} was reported", context.name()),
            _ if !context.left_out.is_empty() => format!("no call to {} counts", context.name()),
            _ => "no status was reported. For gRPC clients, `failures` has the client errors"
                .to_owned(),
        };
        Some((Answer::NotJudged, message))
    }

    /// For example: "catalog v42 failed 25 of 1190 calls in this step (2.10%), and v41 0.10%. The
    /// limit is 0.20%".
    fn describe(&self, context: &Context<'_>, totals: &Totals, when: &str) -> String {
        let verb = match self.fault {
            Fault::Failure => "failed",
            Fault::ClientError => "returned a client error, such as 404 or NOT_FOUND, for",
            Fault::Redirect => "redirected",
        };
        format!(
            "{} {verb} {} of {} calls {when} ({}), and {} {}. The limit is {}{}",
            context.name(),
            totals.faults,
            totals.calls,
            percent(totals.canary().part()),
            context.canary.control_names(),
            part(totals.control()).map_or("had no calls".to_owned(), percent),
            percent(totals.limit().unwrap_or(0.0)),
            self.by_method.causes(),
        )
    }

    /// Sentences about where the faults come from, each after a period.
    fn sources(&self, context: &Context<'_>) -> String {
        let mut text = String::new();
        let (failing, ready) = (
            self.excuses.failing_instances(),
            ready(&context.canary_instances).count(),
        );
        if (1..=ready).contains(&failing) {
            let at_least = if failing < ready { "at least " } else { "" };
            text += &format!(". This happened on {at_least}{failing} of {ready} instances");
        }
        let identities = self
            .identities
            .sums()
            .iter()
            .filter(|(_, rate)| rate.faults > 0);
        if let Some((identity, _)) = identities.max_by_key(|(_, rate)| rate.faults) {
            text += &format!(". The caller that reported most is {identity}");
        }
        if self.fault == Fault::Failure && self.step.unreachable > 0 {
            text += &format!(
                ". {} calls of this step could use none of its instances",
                self.step.unreachable
            );
        }
        text
    }
}
