//! Runs the rollout of a generated service, and measures its moves by the true harm.

use trimtab_registry::rollout::{Plan, State};

use super::service::Service;
use super::traffic::{INTERVAL_SECONDS, Traffic};
use crate::registry::Log;
use crate::run::{End, Moment, Run};

/// Each rollout is watched for this time. One that is still at work then gets up to three hours.
const MINUTES: f64 = 60.0;

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) is_script: bool,
    pub(crate) end: End,
    /// The minute of a move back that clearly raised the harm, and that was not undone in time.
    pub(crate) harmful_move: Option<f64>,
    /// The expected harmed calls of the first hour, beyond those of the better release alone.
    pub(crate) avoidable_harm: f64,
    /// Whether a peak would have been too much for one release, before the canary had shipped.
    pub(crate) was_overloaded: bool,
}

/// A move back that has clearly raised the harm.
struct Mistake {
    minute: f64,
    earlier_share: f64,
}

pub(crate) fn run(service: &Service, seed: u64) -> Outcome {
    run_plan(service, seed, Plan::default())
}

pub(crate) fn run_plan(service: &Service, seed: u64, plan: Plan) -> Outcome {
    let mut traffic = Traffic::new(service, seed);
    let plan = Plan {
        if_no_data: service.if_no_data,
        ..plan
    };
    let log = Log::new(&["s"], service.instances);
    let mut run = Run::start(log, plan, 60 * service.minutes_before, |log, at| {
        traffic.interval(log, at)
    });

    let minutes_to_undo = (300.0 / service.requests_per_second / 60.0).max(5.0);
    let mut mistakes: Vec<Mistake> = Vec::new();
    let mut outcome = Outcome {
        is_script: run.log.rollout().is_bake(),
        end: run.end(),
        harmful_move: None,
        avoidable_harm: 0.0,
        was_overloaded: false,
    };

    loop {
        let at = run.moment();
        let rollout = run.log.rollout();
        let is_at_work = rollout.state == State::Progressing && at.minute < 3.0 * MINUTES;
        if at.minute >= MINUTES && !is_at_work && mistakes.is_empty() {
            return Outcome {
                end: run.end(),
                ..outcome
            };
        }

        traffic.scale(&mut run.log, at);
        if rollout.is_judged() {
            let load = traffic.interval(&run.log, at);
            run.add(load);
        } else {
            run.log.now_ms += (1e3 * INTERVAL_SECONDS) as u64;
        }

        let harm = |share| traffic.harm(Moment { share, ..at });
        let share = run.moment().share;
        if share < at.share {
            mistakes.push(Mistake {
                minute: at.minute,
                earlier_share: at.share,
            });
        }
        mistakes.retain(|mistake| {
            share < mistake.earlier_share
                && is_clearly_more(harm(share), harm(mistake.earlier_share))
        });
        if let Some(oldest) = mistakes.first()
            && at.minute > oldest.minute + minutes_to_undo
        {
            outcome.harmful_move = Some(oldest.minute);
            mistakes.clear();
        }

        let rate = service.rate_at(at.minute);
        if at.minute < MINUTES {
            let avoidable = harm(at.share) - harm(0.0).min(harm(1.0));
            outcome.avoidable_harm += avoidable.max(0.0) * rate * INTERVAL_SECONDS;
        }
        outcome.was_overloaded |= at.shipped_for.is_none()
            && rollout.is_live()
            && rate > 0.9 * service.capacity() * service.instances as f64;
    }
}

fn is_clearly_more(harm: f64, other: f64) -> bool {
    harm > (1.25 * other).max(other + 0.02)
}

impl Outcome {
    pub(crate) fn has_shipped(&self) -> bool {
        self.end.shipped_at.is_some()
    }

    pub(crate) fn has_shipped_without_a_hold(&self) -> bool {
        self.has_shipped() && (self.end.held_at.is_none() || self.end.held_at > self.end.shipped_at)
    }

    pub(crate) fn is_rolled_back(&self) -> bool {
        self.end.state == State::RolledBack
    }
}
