//! The check `calls`: callers report enough calls, and the canary gets its share of them.

use trimtab_load::rate::misses_share;
use trimtab_load::window::Window;
use trimtab_proto::v1::FigureUnit;
use trimtab_registry::rollout::{IfNoData, SAFE_SHARE_MAX};

use crate::check::{Answer, Assessment, Check, Context, Start, figure, ready};
use crate::sample::{Interval, Source};
use crate::step::{MINUTE, Step, interval_seconds, intervals_of};

/// A step needs so many calls to the canary, or more time.
const CALLS_MIN: u64 = 20;

#[derive(Debug)]
struct Calls {
    /// The calls that reached the canary, and those that reached any release. One sticky user can
    /// make most calls, so these do not count.
    last_minute: Window<(u64, u64)>,
    /// The calls in flight to the canary.
    open: Window<u64>,
}

pub(super) fn start(_: &Start<'_>) -> Box<dyn Check> {
    Box::new(Calls {
        last_minute: Window::new(MINUTE),
        open: Window::new(MINUTE),
    })
}

impl Check for Calls {
    fn begin_step(&mut self, _: &Step) {
        self.last_minute.clear();
        self.open.clear();
    }

    fn add(&mut self, context: &Context<'_>, interval: &Interval<'_>) {
        // With a warm-up in the policy, callers raise the share of a group slowly.
        let warm_up = context.policy.warm_up.as_millis().div_ceil(1_000) as u32;
        if !context.is_connecting && context.elapsed > intervals_of(context.plan, warm_up) {
            self.open.push(
                interval.canary.load.time_in_flight.as_secs()
                    / u64::from(interval_seconds(context.plan)),
            );
            let calls = interval.canary.load.independent_calls();
            self.last_minute
                .push((calls, calls + interval.control.load.independent_calls()));
        }
    }

    fn assess(&mut self, context: &Context<'_>) -> Assessment {
        let answer = not_ready(context)
            .or_else(|| self.missed_share(context))
            .or_else(|| unreadable(context))
            .or_else(|| silence(context))
            .or_else(|| too_few(context));
        let [canary, control] = context.calls.map(|calls| Some(calls as f64));
        let calls = figure("in the step", FigureUnit::Count, [canary, control, None]);
        Assessment::new(answer.unwrap_or_default(), vec![calls])
    }
}

impl Calls {
    fn missed_share(&self, context: &Context<'_>) -> Option<(Answer, String)> {
        // Calls that hang have reached the canary too.
        let piled_up = self
            .open
            .iter()
            .last()?
            .saturating_sub(*self.open.iter().next()?);
        let calls = self.last_minute.iter().map(|(calls, _)| calls).sum::<u64>() + piled_up;
        let all = self.last_minute.iter().map(|(_, all)| all).sum::<u64>() + piled_up;
        let share = context.step.part();
        misses_share(calls, all, share).then(|| {
            let message = format!(
                "{} got {calls} of the last {all} calls, where its share is {:.0}: callers do not \
                 reach its instances, or use an older route",
                context.name(),
                all as f64 * share
            );
            let is_lasting = self.last_minute.is_full();
            (
                if is_lasting {
                    Answer::Holds
                } else {
                    Answer::Waits
                },
                message,
            )
        })
    }
}

fn not_ready(context: &Context<'_>) -> Option<(Answer, String)> {
    let has_none = ready(&context.canary_instances).next().is_none();
    has_none.then(|| {
        (
            Answer::Waits,
            format!("{} has no ready instance", context.name()),
        )
    })
}

/// Without reports of callers, only its scrapes show that an instance hangs.
fn unreadable(context: &Context<'_>) -> Option<(Answer, String)> {
    let [canary, control] = &context.metrics;
    Some((
        Answer::Waits,
        canary
            .silence(control)
            .filter(|_| context.source == Source::Instances)?,
    ))
}

fn silence(context: &Context<'_>) -> Option<(Answer, String)> {
    let (clock, service) = (&context.clock, &context.canary.service);
    if clock.silent == 0 {
        return None;
    }
    if clock.usual_calls > 0.0 {
        let message = format!(
            "callers reported {} calls to {service} in the last {}, where {:.0} are usual",
            clock.silent_calls,
            context.time(clock.silent),
            (clock.usual_calls * f64::from(clock.silent)).ceil(),
        );
        return Some((Answer::NeedsCalls, message));
    }
    let message = format!("no call to {service} was reported");
    if context.plan.if_no_data == IfNoData::Continue {
        return Some((Answer::NotJudged, message));
    }
    let message = format!(
        "{message}. Send calls through the client crate, gRPC or Envoy{}. For a service without \
         either, start the rollout again with --replace --if-no-data continue",
        context.metrics[0].advice_for_calls(&context.metrics[1])
    );
    let is_lasting = clock.silent > context.step.quiet_intervals;
    Some((
        if is_lasting {
            Answer::Holds
        } else {
            Answer::NeedsCalls
        },
        message,
    ))
}

fn too_few(context: &Context<'_>) -> Option<(Answer, String)> {
    let (step, [calls, _]) = (&context.step, context.calls);
    let is_next_safe = context.plan.share(step.index + 1) <= SAFE_SHARE_MAX;
    let needed = if context.clock.counted < step.quiet_intervals {
        CALLS_MIN
    } else {
        u64::from(!is_next_safe)
    };
    (calls < needed).then(|| {
        let message = format!(
            "{} had {calls} calls in this step, and needs {needed}{}",
            context.name(),
            context.metrics[0]
                .problem
                .as_ref()
                .map(|problem| format!(". The metrics of {problem}"))
                .unwrap_or_default()
        );
        (Answer::NeedsCalls, message)
    })
}
