//! The check `service`: the whole service is not much worse than before its rollout.
//!
//! A canary can overload a database that both releases use, and a release can begin to fail after
//! it has shipped. No comparison of releases sees that. So the rollout steps back while the service
//! is worse. If the service gets worse again when the share rises, the release is the cause.

mod usual;

use prost::Message;
use trimtab_load::rate::{Fault, Rate, may_be_chance};
use trimtab_load::summary::Summary;
use trimtab_load::window::Window;
use trimtab_registry::instance::Instance;

use self::usual::{SLOWER, USUAL_CALLS_MIN, Usual, milliseconds, sum};
use crate::check::{Answer, Assessment, Check, Context, Start, percent};
use crate::sample::{Interval, Sample};
use crate::statistics::instance_faults::InstanceFaults;
use crate::step::{MINUTE, Step};

/// The service is worse if each quarter of the last minute is above a limit, or each minute of the
/// window.
const QUARTER: u32 = MINUTE / 4;
const WINDOW: u32 = 3 * MINUTE;

/// The control is worse than the canary with so many times its error rate.
const MORE_ERRORS: f64 = 1.5;

/// The release is the cause if the service is worse again so soon after a step, or so many times.
const RETURNS_WITHIN: u32 = 3 * MINUTE;
const EPISODES_MAX: u32 = 3;

#[derive(Debug)]
struct Service {
    state: State,
    /// The first calls to the control, if too few are known from before the rollout.
    first_calls: Summary,
    instances: [InstanceFaults; 2],
    /// The calls to the canary, to the control, and without an instance.
    window: Window<[Summary; 3]>,
}

#[derive(Clone, PartialEq, Message)]
struct State {
    #[prost(message, optional, tag = "1")]
    usual: Option<Usual>,
    #[prost(uint32, tag = "2")]
    step: u32,
    /// How often the service has got worse. The step at which it did last, and its figures then.
    #[prost(uint32, tag = "3")]
    episodes: u32,
    #[prost(uint32, tag = "4")]
    episode_step: u32,
    #[prost(string, tag = "5")]
    episode: String,
    /// Whether that episode has not ended.
    #[prost(bool, tag = "6")]
    is_worse: bool,
    #[prost(bool, tag = "7")]
    is_caused_by_release: bool,
    /// Whether the share was raised against this check. It then no longer steps back.
    #[prost(bool, tag = "8")]
    is_overruled: bool,
    /// Whether the share has risen since the last episode began.
    #[prost(bool, tag = "9")]
    has_risen: bool,
}

pub(super) fn start(start: &Start<'_>) -> Box<dyn Check> {
    let mut state: State = start.decode();
    state.usual = state.usual.or_else(|| Usual::of(start.before));
    Box::new(Service {
        state,
        first_calls: Summary::default(),
        instances: [(); 2].map(|()| InstanceFaults::new(MINUTE)),
        window: Window::new(WINDOW),
    })
}

impl Check for Service {
    fn begin_step(&mut self, step: &Step) {
        let state = &mut self.state;
        state.is_overruled |=
            step.index > state.step && (state.is_worse || state.is_caused_by_release);
        state.has_risen |= step.index > state.step;
        state.step = step.index;
        self.window.clear();
    }

    fn add(&mut self, context: &Context<'_>, interval: &Interval<'_>) {
        let [canary, control] = &mut self.instances;
        let canary = summary(canary, &interval.canary, &context.canary_instances);
        let control = summary(control, &interval.control, &context.control_instances);
        let lost = Rate {
            calls: interval.no_instance,
            faults: interval.no_instance,
        };
        self.window
            .push([canary, control, Summary::new(lost, None)]);
        // From the bake on, harm that the canary does to the control would count as usual.
        let is_early = context.step.index < context.plan.bake_step().max(1);
        if self.state.usual.is_none_or(|usual| !usual.has_latency()) && is_early {
            // Nothing is excused here, as in the minutes before the rollout.
            let load = &interval.control.load;
            let all = Summary::new(Fault::Failure.rate(load), interval.control.mean_latency());
            self.first_calls = self.first_calls.merge(all);
            if let Some(first) = Usual::of(&[self.first_calls]) {
                self.state.usual.get_or_insert(first).take_latency(first);
            }
        }
        if let Some(usual) = &mut self.state.usual {
            if !context.has_shipped {
                usual.count_client_errors(canary.merge(control));
            }
            if self.window.is_full() {
                usual.forget_outage(self.window.iter().flatten().copied().sum());
            }
        }
    }

    fn assess(&mut self, context: &Context<'_>) -> Assessment {
        let Some(usual) = self.state.usual else {
            let message = format!(
                "the usual figures are not known: the control had fewer than {USUAL_CALLS_MIN} calls \
                 before the bake"
            );
            return Assessment::new((Answer::NotJudged, message), Vec::new());
        };
        let intervals: Vec<Summary> = self.window.iter().map(|parts| sum(parts)).collect();
        let before = self.state.clone();
        let answer = self.answer(context, usual, &intervals);
        Assessment {
            must_store: self.state != before,
            ..Assessment::new(
                answer,
                usual.figures(context, sum(last(&intervals, MINUTE))),
            )
        }
    }

    fn state(&self) -> Vec<u8> {
        self.state.encode_to_vec()
    }
}

impl Service {
    fn answer(
        &mut self,
        context: &Context<'_>,
        usual: Usual,
        intervals: &[Summary],
    ) -> (Answer, String) {
        let worse_control = self.worse_control(context, usual);
        let state = &mut self.state;
        if state.is_overruled {
            let message = format!("the share was raised although {}", state.episode);
            return (Answer::NotJudged, message);
        }
        // After "shipped", the old release may no longer work, for example after a data migration.
        let steps_left = context.plan.steps.len().saturating_sub(state.step as usize);
        if let Some(control) = &worse_control
            && context.has_shipped
            && steps_left == 1
        {
            return (Answer::Returns, format!("after a step back, {control}"));
        }
        let above = |all, part| usual.exceeded(context, last(intervals, all), part as usize);
        let lasts = |all, part| above(all, part).filter(|_| intervals.len() >= all as usize);
        // The release may have crashed its callers. No step is left that could wait for them.
        let has_fallen_silent = steps_left == 0 && context.clock.silent >= MINUTE;
        let worse = lasts(MINUTE, QUARTER)
            .or_else(|| lasts(WINDOW, MINUTE))
            .or_else(|| above(QUARTER, QUARTER).filter(|_| has_fallen_silent));
        if let Some(worse) = worse {
            state.record_episode(context, &worse);
            return match (worse_control, state.step) {
                (Some(control), _) => {
                    let group = &context.canary.group;
                    let message = format!(
                        "{worse}. A step back would make that worse: {control}. {group} can still \
                         be the cause, for example through a shared cache"
                    );
                    (Answer::Holds, message)
                }
                (None, 0) => (Answer::Waits, format!("{worse}. There is no lower step")),
                (None, _) => (Answer::StepsBack, worse),
            };
        }
        let recently = above(QUARTER, QUARTER).or_else(|| above(MINUTE, MINUTE));
        state.is_worse &= intervals.len() < MINUTE as usize || recently.is_some();
        let episode = &state.episode;
        match recently {
            _ if state.is_worse => (
                Answer::Observes,
                format!("{episode}. No whole minute was within the limit since"),
            ),
            Some(worse) => (Answer::Observes, worse),
            None if state.is_caused_by_release => {
                let message = format!(
                    "{episode}. The service got worse {} times in this rollout, and is not clearly \
                     worse at this share. {} may harm something that both releases use",
                    state.episodes, context.canary.group,
                );
                (Answer::Holds, message)
            }
            None if intervals.is_empty() => (
                Answer::NeedsCalls,
                "no call was reported in this step".to_owned(),
            ),
            None if state.episodes > 0 => (Answer::Passed, format!("{episode}. That has ended")),
            None => (Answer::Passed, String::new()),
        }
    }

    /// Describes in what the control was clearly worse than the canary in the last minute.
    fn worse_control(&self, context: &Context<'_>, usual: Usual) -> Option<String> {
        let minute = || self.window.iter().rev().take(MINUTE as usize);
        let sides = [0, 1].map(|side| minute().map(|parts| parts[side]).sum::<Summary>());
        let (new, old) = (&context.canary.group, context.canary.control_names());
        let [canary, control] = sides.map(|side| Rate {
            faults: side
                .failures
                .faults
                .saturating_add(side.client_errors)
                .min(side.failures.calls),
            ..side.failures
        });
        let both = canary.merge(control);
        let share = control.calls as f64 / both.calls as f64;
        if control.part() > MORE_ERRORS * canary.part()
            && !may_be_chance(control.faults, both.faults, share)
        {
            let [canary, control] = [canary.part(), control.part()].map(percent);
            return Some(format!(
                "{old} returned an error for {control} of its calls, and {new} for {canary}"
            ));
        }
        // A slow answer is better than an error. And a control that was idle needs time to warm up.
        let fails = canary.part() > control.part() + usual.failed_limit();
        let [canary, control] = [sides[0].mean_latency()?, sides[1].mean_latency()?];
        let is_slower = control > usual.latency_limit(context)?.max(SLOWER * canary);
        (is_slower && !fails && minute().len() == MINUTE as usize).then(|| {
            let [canary, control] = [canary, control].map(milliseconds);
            format!("the mean latency of {old} was {control}, and that of {new} {canary}")
        })
    }
}

impl State {
    /// An episode points to the release only if its share has risen before.
    fn record_episode(&mut self, context: &Context<'_>, figures: &str) {
        if std::mem::replace(&mut self.is_worse, true) {
            return;
        }
        figures.clone_into(&mut self.episode);
        if std::mem::take(&mut self.has_risen) || self.episodes == 0 {
            let has_returned = self.episodes > 0
                && self.step <= self.episode_step
                && context.elapsed <= RETURNS_WITHIN;
            (self.episodes, self.episode_step) = (self.episodes + 1, self.step);
            self.is_caused_by_release |= has_returned || self.episodes >= EPISODES_MAX;
        }
    }
}

fn last(intervals: &[Summary], count: u32) -> &[Summary] {
    &intervals[intervals.len().saturating_sub(count as usize)..]
}

/// The calls to one release, without the failures of its faulty instances. A call that found the
/// release unreachable is no failure here, because it went to another one.
fn summary(faults: &mut InstanceFaults, sample: &Sample<'_>, instances: &[&Instance]) -> Summary {
    faults.add(Fault::Failure, sample, instances);
    let excused = sample
        .instances
        .iter()
        .map(|(id, load)| faults.excused(id, Fault::Failure.rate(load)));
    let failures = Rate {
        calls: sample.load.calls,
        faults: sample.load.errors.saturating_sub(excused.sum()),
    };
    let mut summary = Summary::new(failures, sample.mean_latency());
    summary.client_errors = sample.load.client_errors + sample.load.redirects;
    summary
}
