//! Checks rollout log entries against the releases' actual health, traffic and elapsed time.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use prost::Message as _;
use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_proto::v1::SignalVerdict;
use trimtab_registry::command::{Command, MoveRollout, Undo};
use trimtab_registry::group::GroupState;
use trimtab_registry::name::GroupName;
use trimtab_registry::revision::{Position, Revision};
use trimtab_registry::rollout::{Action, Canary, Cause, Move, Rollout, State};
use trimtab_registry::route::WHOLE;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use super::{Release, requests_per_report};
use crate::counts::Counts;
use crate::world::DRIFT_MAX;

/// The ground truth for rollout checks.
#[derive(Debug, Default)]
pub(crate) struct RolloutLedger {
    /// Each release's error rate, or 0 if absent.
    pub(super) failing_percent: BTreeMap<Release, u64>,
    /// Total requests reported across all replicas.
    pub(super) requests: BTreeMap<Release, RequestCounts>,
    /// Whether this run injects outages and reporting gaps. If so, the operator leaves open
    /// rollouts alone except to resume them.
    pub(crate) has_incidents: bool,
    pub(super) outage_until: u64,
    pub(super) silence: Range<u64>,
    /// The registry state behind each decision, keyed by rollout ID, time and term.
    decisions: BTreeMap<(Revision, Timestamp, u64), Registry>,
    steps: BTreeMap<Revision, CurrentStep>,
    /// The releases that were rolled back, and not retried since.
    rolled_back: BTreeSet<Release>,
    pub(crate) counts: Counts,
}

/// A release's request counts. `healthy` only includes requests from before it started failing.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestCounts {
    pub(super) all: u64,
    pub(super) healthy: u64,
    /// Additional requests that the release would have received if every caller had the latest
    /// weights.
    missed: u64,
}

/// A rollout's current step.
#[derive(Debug)]
struct CurrentStep {
    since: u64,
    requests_before: BTreeMap<Release, RequestCounts>,
    /// The highest progress of the rollout so far.
    highest: usize,
    was_paused: bool,
    /// Whether the rollout stepped back to here after a canary missed requests. That suspicion
    /// takes it all the way to its first step.
    follows_missed_requests: bool,
}

fn ensure(holds: bool, otherwise: &str) -> Result<(), String> {
    holds.then_some(()).ok_or_else(|| otherwise.to_owned())
}

fn release(canary: &Canary, group: &GroupName) -> Release {
    (canary.service.clone(), group.clone())
}

fn restarts(canary: &Canary) -> usize {
    let restarts = canary.restarts.iter();
    restarts.filter(|restart| restart.is_canary).count()
}

/// Returns the 1-based step number: 0 before the first step, and one past the last on completion.
fn progress(rollout: &Rollout) -> usize {
    rollout.step().map_or(0, |step| step as usize + 1)
}

impl RolloutLedger {
    pub(super) fn failing(&self, release: &Release) -> u64 {
        self.failing_percent.get(release).copied().unwrap_or(0)
    }

    fn has_healthy_controls(&self, canary: &Canary) -> bool {
        let mut controls = canary.controls.iter();
        controls.all(|group| self.failing(&release(canary, group)) == 0)
    }

    fn canary_failing(&self, canary: &Canary) -> u64 {
        self.failing(&release(canary, &canary.group))
    }

    /// Records how many requests each canary misses when a report uses the possibly stale weights
    /// in `known`.
    pub(super) fn record_missed_requests(&mut self, known: &Registry, newest: &Registry) {
        let rollouts = newest.rollouts().open();
        for canary in rollouts.flat_map(|rollout| &rollout.canaries) {
            let missed = newest
                .canary_weight(canary)
                .saturating_sub(known.canary_weight(canary));
            let made = self.requests.entry(release(canary, &canary.group));
            made.or_default().missed += requests_per_report(missed);
        }
    }

    /// Returns whether lagging replicas cost the canary a significant part of its traffic in this
    /// step.
    ///
    /// Canary analysis can't distinguish this from hung requests, so it may suspect the canary.
    /// Because it compares canary and control traffic as a ratio, the threshold is 10% of whichever
    /// share is smaller.
    fn misses_requests(&self, canary: &Canary, step: &CurrentStep) -> bool {
        let in_step = |group, count: fn(&RequestCounts) -> u64| {
            let release = release(canary, group);
            let before = step.requests_before.get(&release).map_or(0, count);
            self.requests.get(&release).map_or(0, count) - before
        };
        let served = |group| in_step(group, |made| made.all);

        let missed = in_step(&canary.group, |made| made.missed);
        let canary_share = served(&canary.group) + missed;
        let served_by_controls: u64 = canary.controls.iter().map(served).sum();
        let control_share = served_by_controls.saturating_sub(missed);
        step.follows_missed_requests || 10 * missed > canary_share.min(control_share)
    }

    /// Records the term in which a leader decided on a move.
    pub(super) fn decided(&mut self, term: u64, seen: Registry, command: &MoveRollout) {
        self.decisions.insert((command.id, command.at, term), seen);
    }

    /// Describes a rollout that is neither finished nor legitimately held, if there is one.
    pub(super) fn unsettled(&self, registry: &Registry) -> Option<String> {
        let is_settled = |rollout: &Rollout| {
            let mut canaries = rollout.canaries.iter();
            let is_comparable = canaries.all(|canary| self.has_healthy_controls(canary));
            let may_stay = match rollout.finding.cause {
                Cause::CanaryTooSmall | Cause::ControlTooSmall => {
                    registry.check_next_step(rollout).is_err()
                }
                _ => {
                    let checkpoint = RolloutCheckpoint::decode(rollout.checkpoint.clone());
                    !is_comparable
                        || self.outage_until > 0
                        || is_rollback_blocked(registry, rollout, &checkpoint.unwrap_or_default())
                }
            };
            rollout.state() == State::Held && may_stay
        };
        let mut open = registry.rollouts().open();
        let open = open.find(|rollout| rollout.is_live() && !is_settled(rollout))?;
        Some(format!("{open:?}"))
    }

    /// Checks a command that was applied at `time`.
    pub(crate) fn check(
        &mut self,
        (before, now): (&Registry, &Registry),
        (at, time): (Position, u64),
        command: &Command,
        is_accepted: bool,
    ) -> Result<(), String> {
        if let Command::MoveRollout(asked) = command {
            let seen = self.decisions.get(&(asked.id, asked.at, at.term));
            self.counts.late_moves += u64::from(seen.is_none());
            if let Some(old) = before.rollouts().get(asked.id).filter(|_| is_accepted) {
                let seen = seen.ok_or("a move was applied in a later term")?;
                // Check against the state that the leader saw, since a control may have become
                // ready since. An ongoing hold is proposed and checked again at every checkpoint.
                check_guarantees(seen, old, asked)?;
                self.check_move(old, asked, time)?;
            }
        }
        if is_accepted {
            self.record_request((before, now), at, command)?;
        }
        for new in now.rollouts().open().chain(now.rollouts().closed()) {
            let old = before.rollouts().get(new.id);
            if old != Some(new) {
                self.check_change((before, now), (old.map(|old| &**old), new), command, time)?;
            }
        }
        self.check_weights(now)
    }

    fn check_move(
        &mut self,
        old: &Rollout,
        request: &MoveRollout,
        time: u64,
    ) -> Result<(), String> {
        let step = &self.steps[&old.id];
        let elapsed = (time - step.since) * (1_000 + DRIFT_MAX) / 1_000;
        self.check_analyzed(old, request, elapsed)?;
        let mut canaries = old.canaries.iter();
        match request.to {
            Move::StepBack => {
                self.counts.steps_back += 1;
                let fails = canaries.any(|canary| {
                    self.canary_failing(canary) > 0
                        || !self.has_healthy_controls(canary)
                        || restarts(canary) >= 3
                        || self.misses_requests(canary, step)
                });
                ensure(
                    fails || self.outage_until > 0,
                    "a healthy service stepped back",
                )
            }
            Move::Return => {
                let is_control_bad = canaries.any(|canary| !self.has_healthy_controls(canary));
                let is_healthy = request.finding.cause == Cause::None;
                // An outage during a step back is indistinguishable from harm caused by it.
                let has_had_outage = self.outage_until > step.since;
                ensure(
                    is_healthy || is_control_bad || has_had_outage,
                    "a step back was reversed despite healthy controls",
                )
            }
            Move::Advance => {
                ensure(old.state() != State::Paused, "a paused rollout advanced")?;
                let is_long_enough = elapsed >= 1_000 * planned_seconds(old);
                ensure(is_long_enough, "a step was shorter than planned")?;
                let must_pause =
                    old.plan.pause_at.contains(&old.share()) && step.highest == progress(old);
                ensure(step.was_paused || !must_pause, "a pause was skipped")?;
                let ships = progress(old) == old.plan.steps.len();
                self.counts.shipped += u64::from(ships);
                Ok(())
            }
            Move::RollBack | Move::TryRollBack if request.finding.cause != Cause::CanaryGone => {
                self.counts.rolled_back_releases += 1;
                let is_bad =
                    canaries.any(|canary| self.canary_failing(canary) > 0 || restarts(canary) > 3);
                ensure(is_bad, "the leader rolled a healthy release back")
            }
            _ => Ok(()),
        }
    }

    /// Checks that the analysis covers no more requests or time than the step actually had.
    ///
    /// Also checks that no step passes without data, and that no release ships after its failures
    /// were reported.
    fn check_analyzed(
        &self,
        old: &Rollout,
        request: &MoveRollout,
        elapsed: u64,
    ) -> Result<(), String> {
        let checkpoint = RolloutCheckpoint::decode(request.checkpoint.clone());
        let checkpoint = checkpoint.map_err(|error| error.to_string())?;
        ensure(
            checkpoint.progress().step == old.step(),
            "a move refers to the wrong step",
        )?;
        let analyzed_time =
            u64::from(checkpoint.progress().counted_intervals * old.plan.step_seconds) * 1_000;
        ensure(analyzed_time <= elapsed, "time was double-counted")?;
        let before = &self.steps[&old.id].requests_before;
        for (canary, service) in old.canaries.iter().zip(&checkpoint.services) {
            let made = |group, of: fn(&RequestCounts) -> u64| {
                let release = release(canary, group);
                self.requests.get(&release).map_or(0, of) - before.get(&release).map_or(0, of)
            };
            let analysis = service.analysis.clone().unwrap_or_default();
            let evaluated = [analysis.canary_requests, analysis.control_requests];
            if request.to == Move::Advance && old.step().is_some() {
                ensure(evaluated != [0, 0], "a step passed without data")?;
                let has_seen_failures = evaluated[0] > made(&canary.group, |made| made.healthy);
                let is_bad = has_seen_failures && self.has_healthy_controls(canary);
                ensure(
                    !(old.is_at_last_step() && is_bad),
                    "the leader shipped a bad release",
                )?;
            }
            let made = |group| made(group, |made| made.all);
            let made = [made(&canary.group), canary.controls.iter().map(made).sum()];
            if evaluated[0] > made[0] || evaluated[1] > made[1] {
                return Err(format!(
                    "{evaluated:?} requests were analyzed, but only {made:?} were sent"
                ));
            }
        }
        Ok(())
    }

    /// Tracks which releases an accepted operator request rolled back or retried.
    fn record_request(
        &mut self,
        (before, now): (&Registry, &Registry),
        at: Position,
        command: &Command,
    ) -> Result<(), String> {
        match command {
            Command::StartRollout(asked) if asked.change.redeploy => {
                let started = now.rollouts().get(at.revision());
                for canary in started.iter().flat_map(|rollout| &rollout.canaries) {
                    self.rolled_back.remove(&release(canary, &canary.group));
                }
            }
            Command::UpdateRollout(asked) if asked.action == Action::Abort => {
                let state = now.rollouts().for_service(&asked.service).next();
                let state = state.map(|rollout| rollout.state());
                ensure(state == Some(State::RolledBack), "an abort had no effect")?;
            }
            Command::Rollback(asked) => {
                for target in &asked.targets {
                    let Some(canary) = before.live_canary(&target.service) else {
                        continue;
                    };
                    let named = [None, Some(canary.group.clone())].map(Undo::Group);
                    if named.contains(&target.undo) {
                        let has_ended = now.live_canary(&target.service).is_none();
                        ensure(has_ended, "a rollout outlived the rollback of its canary")?;
                        self.record_rollback(before, canary);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Marks a canary as rolled back, unless it's a standby group, which remains a valid rollback
    /// target.
    fn record_rollback(&mut self, before: &Registry, canary: &Canary) {
        let service = before.service(&canary.service);
        let state = service.and_then(|service| service.group_state(&canary.group));
        if state != Some(GroupState::Standby) {
            self.rolled_back.insert(release(canary, &canary.group));
        }
    }

    fn check_change(
        &mut self,
        (before, now): (&Registry, &Registry),
        (old, new): (Option<&Rollout>, &Rollout),
        command: &Command,
        time: u64,
    ) -> Result<(), String> {
        let has_ended = old.is_some_and(|old| !old.is_live());
        let steps_back =
            matches!(command, Command::MoveRollout(asked) if asked.to == Move::StepBack);
        ensure(
            !(has_ended && new.is_live()) || steps_back,
            "a rollout was revived",
        )?;
        let steps_max = match command {
            Command::StartRollout(_) if old.is_none() => 1,
            Command::MoveRollout(asked) if asked.to == Move::Advance => 1,
            Command::MoveRollout(asked) if asked.to == Move::Return => {
                let highest = self.steps.get(&new.id).map_or(0, |step| step.highest);
                highest.saturating_sub(old.map_or(0, progress))
            }
            Command::UpdateRollout(asked) if asked.action == Action::Promote => 1,
            Command::UpdateRollout(asked) if asked.action == Action::PromoteAll => usize::MAX,
            _ => 0,
        };
        let (from, to) = (old.map_or(0, progress), progress(new));
        let tries_rollback =
            matches!(command, Command::MoveRollout(asked) if asked.to == Move::TryRollBack);
        // A rollout steps back from 100% to its last step, from there to its bake step, and then to
        // its first step. A trial rollback always goes to the first step.
        let bake = new.plan.bake_step() as usize + 1;
        let lowest = match old {
            _ if tries_rollback => 1,
            Some(old) if steps_back && old.has_all_traffic() => from - 1,
            _ if steps_back && from > bake => bake,
            _ if steps_back => 1,
            _ => from,
        };
        ensure(
            to >= lowest || !new.is_live(),
            "a rollout went too far back",
        )?;
        ensure(to.saturating_sub(from) <= steps_max, "a step was skipped")?;
        if old.is_none() || to != from {
            let has_missed_requests = self.steps.get(&new.id).is_some_and(|step| {
                let mut canaries = new.canaries.iter();
                canaries.any(|canary| self.misses_requests(canary, step))
            });
            let step = CurrentStep {
                since: time,
                highest: self
                    .steps
                    .get(&new.id)
                    .map_or(0, |step| step.highest)
                    .max(to),
                requests_before: self.requests.clone(),
                was_paused: false,
                follows_missed_requests: steps_back && has_missed_requests,
            };
            self.steps.insert(new.id, step);
        }
        if let Some(step) = self.steps.get_mut(&new.id) {
            step.was_paused |= new.state() == State::Paused;
        }
        self.counts.rollouts += u64::from(old.is_none());
        if old.is_some_and(|old| old.state() == new.state()) {
            return Ok(());
        }
        for canary in &new.canaries {
            let has_all = now.canary_weight(canary) == WHOLE;
            ensure(
                has_all || new.state() != State::Completed,
                "a rollout completed below 100% of traffic",
            )?;
            // A single entry can replace a rollout with a new one for the same canary.
            let live = now.live_canary(&canary.service);
            let is_continued = live.is_some_and(|live| live.group == canary.group);
            if new.state() == State::RolledBack && !is_continued {
                self.record_rollback(before, canary);
            }
        }
        Ok(())
    }

    fn check_weights(&self, now: &Registry) -> Result<(), String> {
        for rollout in now.rollouts().open() {
            let Some(step) = rollout.step() else {
                continue;
            };
            let share = rollout.plan.share(step);
            let mut canaries = rollout.canaries.iter();
            let fits = canaries.all(|canary| now.canary_weight(canary) == share);
            ensure(fits, "the weights don't match the step")?;
        }
        for (service, group) in &self.rolled_back {
            let found = now.service(service);
            if found.is_some_and(|found| found.weight(group) > 0) {
                return Err(format!("{service} {group} has weight after its rollback"));
            }
        }
        Ok(())
    }
}

/// Checks both canary analysis guarantees against the verdict stored with a move: traffic never
/// shifts to the worse release, and a worse canary isn't held if traffic can be shifted away.
fn check_guarantees(
    registry: &Registry,
    old: &Rollout,
    request: &MoveRollout,
) -> Result<(), String> {
    let checkpoint = RolloutCheckpoint::decode(request.checkpoint.clone()).unwrap_or_default();
    let verdicts = || {
        checkpoint
            .services
            .iter()
            .flat_map(|service| &service.analysis)
    };
    let is_control_worse = verdicts().any(|verdict| !verdict.control_problem.is_empty());
    let mut signals = verdicts().flat_map(|verdict| &verdict.signals);
    let is_canary_worse =
        signals.any(|signal| signal.verdict() == SignalVerdict::Fail && signal.name != "service");
    match request.to {
        Move::StepBack | Move::RollBack | Move::TryRollBack => {
            ensure(!is_control_worse, "traffic shifted to a worse control")
        }
        Move::Advance | Move::Return => ensure(
            !is_canary_worse || is_control_worse,
            "traffic shifted to a worse canary",
        ),
        Move::Hold if !is_control_worse && !old.has_all_traffic() => {
            let can_step_back = registry.check_step_back(old).is_ok()
                && !old.overruled.contains(&Cause::CanarySuspected);
            let is_suspected = request.finding.cause == Cause::CanarySuspected;
            ensure(
                !(is_suspected && can_step_back),
                "a suspected canary is held above its first step",
            )?;

            let is_blocked = is_rollback_blocked(registry, old, &checkpoint);
            ensure(!is_canary_worse || is_blocked, "a worse canary is held")
        }
        _ => Ok(()),
    }
}

/// Returns whether a documented limitation prevents shifting traffic away from a worse canary.
fn is_rollback_blocked(
    registry: &Registry,
    rollout: &Rollout,
    checkpoint: &RolloutCheckpoint,
) -> bool {
    // Past the bake step, load may be the cause, so the rollout steps back before rolling back.
    let is_above_bake = rollout.step() > Some(rollout.plan.bake_step());
    // If the control has scaled down, the rollout steps back first to test its capacity.
    let has_shrunk_control = rollout.canaries.iter().any(|canary| {
        let service = registry.service(&canary.service);
        service.is_none_or(|service| service.check_control(canary).is_err())
    });
    let needs_step_back = is_above_bake
        || has_shrunk_control
        || checkpoint
            .control_failure()
            .is_some_and(|failure| failure.is_trial);

    registry.check_roll_back(rollout).is_err()
        || (is_above_bake && registry.check_step_back(rollout).is_err())
        || (needs_step_back && checkpoint.control_failure().is_some())
}

/// Returns the current step's minimum duration, as documented on `RolloutPlan`.
fn planned_seconds(rollout: &Rollout) -> u64 {
    let plan = &rollout.plan;
    let bake = plan.steps.iter().rposition(|share| *share <= WHOLE / 2);
    let seconds = match rollout.step().map(|step| Some(step as usize).cmp(&bake)) {
        None => 0,
        Some(Ordering::Less) => plan.step_seconds,
        Some(Ordering::Equal) => plan.bake_seconds,
        Some(Ordering::Greater) => 2 * plan.step_seconds,
    };
    seconds.into()
}
