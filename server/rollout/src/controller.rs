//! Schedules the intervals of all rollouts, and turns the decisions of their judges into commands.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message as _;
use trimtab_load::poll::Poll;
use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_registry::command::MoveRollout;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::policy::{Balancing, RoutePolicy};
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::{Canary, Cause, Finding, Move, Rollout, State};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use crate::checkpoint::{finding_to_wire, stored_checkpoint};
use crate::judge::Judge;
use crate::sample::Sample;
use crate::sampler::Sampler;
use crate::step::{MINUTE, interval_seconds, intervals_of};

/// The time between two calls of [`Controller::tick`]. It may be longer, but not shorter.
pub const TICK: Duration = Duration::from_secs(1);

/// The rollouts as one leader sees them. A new term needs a new controller.
///
/// In each tick, call [`Self::tick`], poll the replicas, and call [`Self::judge`].
#[derive(Debug)]
pub struct Controller {
    term: u64,
    rollouts: BTreeMap<Revision, Tracked>,
}

/// What the leader must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Propose this command. If it gets lost, it is decided again after the next interval.
    Move(MoveRollout),
    /// Tear down a control, with the usual guards.
    TearDown {
        /// The rollout that is done.
        id: Revision,
        /// The service.
        service: ServiceName,
        /// The control.
        group: GroupName,
    },
}

#[derive(Debug)]
struct Tracked {
    /// The ticks until the current interval ends.
    ticks_left: u32,
    /// The intervals since the last move.
    unsaved: u32,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// One sampler for each service.
    Live(Judge, Vec<Sampler>),
    /// The rollout waits for its teardown.
    Done(RolloutCheckpoint),
}

impl Controller {
    /// Creates the controller of a leader that has applied all entries of earlier terms.
    pub fn new(term: u64) -> Self {
        let rollouts = BTreeMap::new();
        Self { term, rollouts }
    }

    /// The term of its leader.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Counts one [`TICK`]. Returns the services whose totals [`Self::judge`] needs now.
    pub fn tick(&mut self, registry: &Registry) -> Vec<ServiceName> {
        let rollouts = registry.rollouts();
        (self.rollouts).retain(|id, _| rollouts.get(*id).is_some_and(|rollout| rollout.is_open()));
        let mut services = Vec::new();
        for rollout in rollouts.open() {
            let tracked = self.rollouts.entry(rollout.id);
            let tracked = tracked.or_insert_with(|| Tracked::new(rollout));
            tracked.tick(rollout);
            if tracked.ticks_left == 0 && rollout.is_live() {
                let canaries = rollout.canaries.iter();
                services.extend(canaries.map(|canary| canary.service.clone()));
            }
        }
        services
    }

    /// Ends the intervals that are due. `registry` is the one of the tick. `now_ms` is the wall
    /// clock, for the history.
    pub fn judge(&mut self, registry: &Registry, poll: &Poll, now_ms: u64) -> Vec<Decision> {
        let mut decisions = Vec::new();
        for (id, tracked) in &mut self.rollouts {
            let rollout = registry.rollouts().get(*id);
            let Some(rollout) = rollout.filter(|_| tracked.ticks_left == 0) else {
                continue;
            };
            tracked.ticks_left = interval_seconds(&rollout.plan);
            let (to, finding) = match &mut tracked.phase {
                Phase::Live(judge, samplers) => {
                    if let Some(samples) = samples(registry, rollout, samplers, poll) {
                        judge.add(samples);
                    }
                    judge.decide(registry, rollout)
                }
                Phase::Done(checkpoint) => {
                    let to = tear_down(registry, rollout, checkpoint, &mut decisions);
                    (to, Finding::default())
                }
            };
            tracked.unsaved += 1;
            if is_news(rollout, to, &finding) || tracked.unsaved >= MINUTE {
                tracked.unsaved = 0;
                decisions.push(Decision::Move(MoveRollout {
                    term: self.term,
                    id: *id,
                    from: rollout.revision,
                    to,
                    finding,
                    checkpoint: tracked.checkpoint().encode_to_vec().into(),
                    at_ms: now_ms,
                }));
            }
        }
        decisions
    }

    /// Records why a teardown was refused, for operators. It is tried again after each interval.
    pub fn teardown_refused(&mut self, id: Revision, reason: &str) {
        let phase = self.rollouts.get_mut(&id).map(|tracked| &mut tracked.phase);
        if let Some(Phase::Done(checkpoint)) = phase {
            checkpoint.waits_for = Some(finding_to_wire(&Finding::new(Cause::None, reason)));
        }
    }

    /// The current checkpoint of a rollout.
    pub fn checkpoint(&self, id: Revision) -> Option<RolloutCheckpoint> {
        self.rollouts.get(&id).map(Tracked::checkpoint)
    }
}

impl Tracked {
    fn new(rollout: &Rollout) -> Self {
        let phase = if rollout.is_live() {
            Phase::Live(Judge::new(rollout), samplers(rollout))
        } else {
            Phase::Done(stored_checkpoint(rollout))
        };
        Self {
            // The first poll only records the totals, so it is made at once.
            ticks_left: match phase {
                Phase::Live(..) => 0,
                Phase::Done(_) => interval_seconds(&rollout.plan) + 1,
            },
            unsaved: 0,
            phase,
        }
    }

    fn tick(&mut self, rollout: &Rollout) {
        if let Phase::Live(judge, current) = &mut self.phase {
            if !rollout.is_live() {
                *self = Self::new(rollout);
            } else if judge.follow(rollout) {
                // The first interval of a step starts after its weights are committed. So the step
                // is never shorter than planned.
                *current = samplers(rollout);
                self.ticks_left = 0;
            }
        }
        self.ticks_left = self.ticks_left.saturating_sub(1);
    }

    fn checkpoint(&self) -> RolloutCheckpoint {
        match &self.phase {
            Phase::Live(judge, _) => judge.checkpoint(),
            Phase::Done(checkpoint) => checkpoint.clone(),
        }
    }
}

fn samplers(rollout: &Rollout) -> Vec<Sampler> {
    let canaries = rollout.canaries.iter();
    canaries.map(|_| Sampler::default()).collect()
}

/// The interval that this poll ends. `None` if it is left out for any service.
fn samples(
    registry: &Registry,
    rollout: &Rollout,
    samplers: &mut [Sampler],
    poll: &Poll,
) -> Option<Vec<[Sample; 2]>> {
    // Each sampler must see the poll, also after one has left the interval out.
    let mut all = Vec::with_capacity(samplers.len());
    for (sampler, canary) in samplers.iter_mut().zip(&rollout.canaries) {
        let samples = sampler.sample(poll, canary);
        let both = registry.service(&canary.service).zip(samples);
        all.push(both.map(|(service, samples)| with_instances(service, canary, samples)));
    }
    all.into_iter().collect()
}

/// Adds what the registry knows about the instances.
fn with_instances(service: &Service, canary: &Canary, samples: [Sample; 2]) -> [Sample; 2] {
    let [mut of_canary, mut of_control] = samples;
    let tallies = service.tally();
    let tally = tallies.get(&canary.group).copied().unwrap_or_default();
    of_canary.instances = tally.ready;
    // With uneven load, the usual failures of a control can all come from one instance. To limit
    // them would make a healthy canary look bad. So the control then counts as one instance.
    of_control.instances = if has_even_load(service, &canary.controls) {
        let controls = canary.controls.iter();
        controls
            .filter_map(|group| Some(tallies.get(group)?.ready))
            .sum()
    } else {
        1
    };
    [of_canary, of_control]
}

/// Whether the instances of these groups get about the same number of calls.
fn has_even_load(service: &Service, groups: &[GroupName]) -> bool {
    let is_even = |policy: RoutePolicy| {
        let is_hashed = policy.balancing == Balancing::ConsistentHash;
        !is_hashed && !policy.prefer_zone && policy.subset_size.get() == 0
    };
    let instances = service.instances();
    let instances = instances.filter(|instance| groups.contains(instance.group()));
    let capacities: BTreeSet<u32> = instances.map(|instance| instance.capacity()).collect();
    groups.len() == 1
        && capacities.len() <= 1
        && service.route().is_some_and(|route| is_even(route.policy))
}

/// Whether a move must not wait for the next checkpoint.
fn is_news(rollout: &Rollout, to: Move, finding: &Finding) -> bool {
    match to {
        Move::Stay => false,
        Move::Hold => rollout.state != State::Held || rollout.finding.cause != finding.cause,
        _ => true,
    }
}

/// Counts an interval of a rollout that is done. Adds the teardowns that are due.
fn tear_down(
    registry: &Registry,
    rollout: &Rollout,
    checkpoint: &mut RolloutCheckpoint,
    decisions: &mut Vec<Decision>,
) -> Move {
    checkpoint.intervals_since_done = checkpoint.intervals_since_done.saturating_add(1);
    let seconds = rollout.plan.teardown_after_seconds.unwrap_or_default();
    if checkpoint.intervals_since_done < intervals_of(&rollout.plan, seconds) {
        return Move::Stay;
    }
    let before = decisions.len();
    for canary in &rollout.canaries {
        let service = registry.service(&canary.service);
        let controls = (canary.controls.iter()).filter_map(|name| service?.group(name));
        // A newer group with the name of a control is another release.
        let left = controls.filter(|group| !group.retiring && group.created < rollout.id);
        decisions.extend(left.map(|group| Decision::TearDown {
            id: rollout.id,
            service: canary.service.clone(),
            group: group.name.clone(),
        }));
    }
    if decisions.len() == before {
        Move::EndTeardown
    } else {
        Move::Stay
    }
}
