//! The check `restarts`: instances of the canary end no more often than those of the control.
//!
//! The registry records the restarts. They are joined into *events*, because one machine can take
//! several instances with it. The evidence is a likelihood ratio of which release each event hit.

use std::collections::{BTreeMap, BTreeSet};

use trimtab_proto::v1::FigureUnit;
use trimtab_registry::name::InstanceId;
use trimtab_registry::rollout::Restart;

use crate::check::{Answer, Assessment, Check, Context, Start, figure};
use crate::step::{LONG_WINDOW, interval};

/// Ends of different instances within this time of the first are one event.
const EVENT_MS: u64 = 30_000;

/// The alternative: an instance of the canary ends so many times as often.
const RATIO: f64 = 20.0;

/// A small canary is expected to have at least this part of the events, because one event can end
/// many instances of a large control.
const PART_MIN: f64 = 0.25;

/// The step waits while the canary has had so many events, and this many times those expected.
const EVENTS_MIN: i32 = 3;
const CLEARLY_MORE: f64 = 3.0;

#[derive(Debug)]
struct Restarts {
    /// The most instances that the canary and the control have had at one time.
    instances: [usize; 2],
}

pub(super) fn start(_: &Start<'_>) -> Box<dyn Check> {
    Box::new(Restarts { instances: [1, 1] })
}

impl Check for Restarts {
    fn assess(&mut self, context: &Context<'_>) -> Assessment {
        let sides = [&context.canary_instances, &context.control_instances];
        for (most, instances) in self.instances.iter_mut().zip(sides) {
            let running = instances
                .iter()
                .filter(|instance| instance.suspect_since().is_none());
            *most = running.count().max(*most);
        }
        let restarts = context.canary.restarts.iter();
        let (canary, control): (Vec<_>, Vec<_>) =
            restarts.partition(|restart| restart.is_of_canary);
        let counts = [Some(canary.len() as f64), Some(control.len() as f64), None];
        let figures = vec![figure("in the rollout", FigureUnit::Count, counts)];
        let Some(last) = canary.last() else {
            return Assessment::new(Default::default(), figures);
        };
        let [own, other] = self.instances.map(|count| count as f64);
        let part = (own / (own + other)).max(PART_MIN);
        let expected = f64::from(events(&control)) * part / (1.0 - part);
        let window_ms = (interval(context.plan) * LONG_WINDOW).as_millis() as u64;
        let waits = events(&canary) >= EVENTS_MIN
            && f64::from(events(&canary)) > CLEARLY_MORE * expected
            && context.now_ms.abs_diff(last.exit.at_ms) < window_ms;
        let counted = if own > 1.0 {
            winsorized(&canary)
        } else {
            canary.clone()
        };
        // One restart is no bad release.
        let counted = (events(&counted) - 1).max(0);
        let message = describe(context, &canary, control.len());
        Assessment {
            evidence: RATIO.powi(counted)
                / (RATIO * part + 1.0 - part).powi(counted + events(&control)),
            rejection: message.clone(),
            ..Assessment::new(
                (if waits { Answer::Waits } else { Answer::Passed }, message),
                figures,
            )
        }
    }
}

fn events(restarts: &[&Restart]) -> i32 {
    let (mut events, mut began_ms, mut ended) = (0, 0, BTreeSet::new());
    for Restart { instance, exit, .. } in restarts {
        // A second end of one instance is always a new event.
        if events == 0 || exit.at_ms.abs_diff(began_ms) > EVENT_MS || ended.contains(instance) {
            (events, began_ms) = (events + 1, exit.at_ms);
            ended.clear();
        }
        ended.insert(instance);
    }
    events
}

/// The worst instance counts no more than the next worst one. Its machine may be faulty.
fn winsorized<'a>(restarts: &[&'a Restart]) -> Vec<&'a Restart> {
    let mut counts = by_instance(restarts);
    let mut sorted: Vec<usize> = counts.values().copied().collect();
    sorted.sort_unstable();
    let next_worst = sorted.into_iter().nth_back(1).unwrap_or(0);
    let counted = restarts.iter().copied().filter(|restart| {
        let left = counts.entry(&restart.instance).or_insert(1);
        *left -= 1;
        *left < next_worst
    });
    counted.collect()
}

fn by_instance<'a>(restarts: &[&'a Restart]) -> BTreeMap<&'a InstanceId, usize> {
    let mut counts = BTreeMap::new();
    for restart in restarts {
        *counts.entry(&restart.instance).or_default() += 1;
    }
    counts
}

fn describe(context: &Context<'_>, canary: &[&Restart], of_control: usize) -> String {
    let times = |count| {
        if count == 1 {
            "once".to_owned()
        } else {
            format!("{count} times")
        }
    };
    let instances = match Vec::from_iter(by_instance(canary).into_keys())[..] {
        [only] => format!("instance {only}"),
        ref several => format!("{} instances", several.len()),
    };
    let problem = context
        .canary_instances
        .iter()
        .find_map(|instance| instance.problem());
    let code = canary.iter().rev().find_map(|restart| restart.exit.code);
    format!(
        "{instances} of {} ended {} without a drain, and those of {} {}{}{}",
        context.name(),
        times(canary.len()),
        context.canary.control_names(),
        times(of_control),
        code.map(|code| format!(". The last exit code was {code}"))
            .unwrap_or_default(),
        problem
            .map(|problem| format!(". {problem}"))
            .unwrap_or_default(),
    )
}
