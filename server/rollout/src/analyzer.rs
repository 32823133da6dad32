//! Drives canary analysis for one rollout.
//!
//! The analyzer feeds each interval to the per-service analyses, maintains the timers that the
//! decision table in `moves.rs` depends on, and converts the table's decision into a move for the
//! registry.

use std::time::Duration;

use trimtab_load::history::History;
use trimtab_load::load::Load;
use trimtab_load::scrape::Scrape;
use trimtab_load::scrape::error::ScrapeError;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::rollout::{Cause, Finding, IfNoData, Move, Rollout, State};
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use crate::analysis::{Analysis, Snapshot};
use crate::assessment::Classification;
use crate::checkpoint::{
    finding_to_wire, is_for_current_step, service_skip_reason, stored_checkpoint,
};
use crate::messages::summary;
use crate::metrics::ScrapeTarget;
use crate::moves::Dependency;
use crate::moves::{self, Action, ActionWithReason, Inputs};
use crate::queries::{Queries, QuerySubject, QueryTarget};
use crate::reason::{Clause, Reason};
use crate::sides::Sides;
use crate::step::{
    self, INTERVALS_PER_MINUTE, LONG_WINDOW, Phase, SETTLING, Step, TREND, WAIT_MAX,
};

/// How long after shipping a rollout can still step back.
const STEP_BACK_SECONDS: u32 = 3_600;

/// Maximum number of intervals for a step that's being repeated after a step back.
const REPEATED_STEP_MAX: u32 = 10 * INTERVALS_PER_MINUTE;

/// Request count at which a low-traffic step stops getting extra time to collect data.
const COLLECTION_REQUESTS_MAX: u64 = 4_000;

/// How long a low-traffic step may collect data before it can be held, in bake durations.
const COLLECTION_BAKES_MAX: u32 = 12;

/// The leader's analysis of one rollout.
///
/// The analyzer only proposes moves. It stays on the current step until the registry has applied a
/// move.
#[derive(Debug)]
pub struct Analyzer {
    /// Per-service analyses, in the same order as the rollout's canaries.
    services: Vec<Analysis>,
    /// Checkpointed state. Its `services` and `intervals` fields are filled in by `checkpoint`.
    state: RolloutCheckpoint,
    /// Whether polling callers still use an older route. Traffic is analyzed in the meantime, but
    /// the step's timer doesn't start.
    pub(crate) awaits_callers: bool,
    /// A dependency that is, or recently was, the likely cause of a service's errors.
    dependency: Option<SuspectedDependency>,
    /// Whether a service has yet to recover from a dependency's outage.
    is_in_outage: bool,
    reason: Reason,
}

#[derive(Debug)]
struct SuspectedDependency {
    dependency: Dependency,
    /// Intervals since the dependency was last identified as the likely cause.
    age_intervals: u32,
}

impl Analyzer {
    /// Resumes analysis from the rollout's checkpoint, using `history` for the baseline.
    pub fn new(rollout: &Rollout, history: &History) -> Self {
        let mut state = stored_checkpoint(rollout);
        let mut service_checkpoints = std::mem::take(&mut state.services).into_iter();
        let services = rollout.canaries.iter().map(|canary| {
            let service = canary.service.as_str();
            let baseline_minutes =
                history.minutes(service, &canary.controls, canary.baseline_until);
            Analysis::new(
                &rollout.plan,
                service_checkpoints.next().unwrap_or_default(),
                &baseline_minutes,
            )
        });

        let mut analyzer = Self {
            services: services.collect(),
            state,
            awaits_callers: false,
            dependency: None,
            is_in_outage: false,
            reason: Reason::default(),
        };
        analyzer.sync_step(rollout);
        analyzer
    }

    /// Catches up with the rollout's current step, and returns whether the step changed.
    pub fn sync_step(&mut self, rollout: &Rollout) -> bool {
        let Some(index) = rollout.position() else {
            return false;
        };
        if is_for_current_step(&self.state, rollout) {
            return false;
        }

        let state = &mut self.state;
        let previous_index = state.step.replace(index);
        state.step_started_at_ms = rollout.step_started_at.as_millis();
        state.highest_step = state.highest_step.max(index);
        state.elapsed_intervals = 0;
        state.waited_intervals = 0;
        state.worse_intervals = 0;
        state.waits_for = None;

        // Several moves down in a row count as one step back.
        if previous_index != Some(index) {
            let is_stepping_back = previous_index.is_none_or(|previous| index < previous)
                && rollout.stepped_back_from.is_some();
            state.steps_back += u32::from(is_stepping_back && !state.is_stepping_back);
            state.is_stepping_back = is_stepping_back;
        }
        if rollout.stepped_back_from.is_some() {
            state.healthy_intervals = 0;
        }

        let step = Step::new(&rollout.plan, index);
        for service in &mut self.services {
            service.start_step(&step);
        }
        true
    }

    /// Analyzes an interval ending at `now`.
    ///
    /// `loads` holds each service's traffic, in the same order as the rollout's canaries.
    pub fn record(
        &mut self,
        registry: &Registry,
        rollout: &Rollout,
        loads: &[ServiceLoad],
        now: Timestamp,
    ) {
        let elapsed = self
            .state
            .elapsed_intervals
            .saturating_add(self.has_started().into());
        self.state.elapsed_intervals = elapsed;

        let snapshot = Snapshot {
            registry,
            rollout,
            step: self.step(rollout),
            elapsed,
            is_stepping_back: self.state.is_stepping_back,
            now,
        };
        for ((service, canary), load) in self.services.iter_mut().zip(&rollout.canaries).zip(loads)
        {
            service.record(&snapshot, canary, load);
        }

        self.update_timers(rollout);
    }

    /// Records which dependency, if any, is the likely cause of errors. Call once per interval.
    ///
    /// Errors caused by a dependency stay in the service's windows after the dependency recovers.
    /// The dependency is therefore remembered for another `TREND` intervals.
    pub(crate) fn set_dependency(&mut self, latest: Option<Dependency>) {
        let mut earlier = self.dependency.take();
        if let Some(earlier) = &mut earlier {
            earlier.age_intervals += 1;
        }
        let earlier = earlier.filter(|earlier| earlier.age_intervals <= TREND);
        let latest = latest.map(|dependency| SuspectedDependency {
            dependency,
            age_intervals: 0,
        });

        // Prefer a dependency that changed recently. A tie goes to `latest`, because `max_by_key`
        // returns the last maximum.
        self.dependency = earlier
            .into_iter()
            .chain(latest)
            .max_by_key(|suspect| suspect.dependency.change.is_some());
    }

    /// Takes the last interval's traffic for services whose counts came from instance metrics.
    pub(crate) fn take_scraped(&mut self) -> impl Iterator<Item = (ServiceName, GroupName, Load)> {
        self.services
            .iter_mut()
            .flat_map(|service| std::mem::take(&mut service.scraped))
    }

    /// Returns the instances to scrape. Call once per interval.
    pub fn scrape_targets(&mut self, registry: &Registry, rollout: &Rollout) -> Vec<ScrapeTarget> {
        let mut targets = Vec::new();
        if self.state.step.is_none() {
            return targets;
        }

        let services = self.services.iter_mut().zip(&rollout.canaries);
        for (index, (analysis, canary)) in services.enumerate() {
            if let Some(service) = registry.service(&canary.service) {
                targets.extend(analysis.metrics.select_targets(service, rollout, index));
            }
        }
        targets
    }

    /// Adds a scrape result to the current interval. `at` is a monotonic time.
    pub fn add_scrape(
        &mut self,
        target: &ScrapeTarget,
        at: Duration,
        result: Result<Scrape, ScrapeError>,
    ) {
        if let Some(service) = self.services.get_mut(target.service_index) {
            service.metrics.add_scrape(target, at, result);
        }
    }

    /// Returns the queries whose window has elapsed. Queries stop running after the bake.
    pub fn due_queries(
        &mut self,
        rollout: &Rollout,
        queries: &Queries,
        now: Timestamp,
    ) -> Vec<QueryTarget> {
        let mut targets = Vec::new();
        let runs_queries = self
            .step(rollout)
            .is_some_and(|step| step.phase <= Phase::Bake);
        if !rollout.is_under_analysis() || !runs_queries {
            return targets;
        }

        let services = self.services.iter_mut().zip(&rollout.canaries);
        for (index, (analysis, canary)) in services.enumerate() {
            let Some(control) = canary.controls.first() else {
                continue;
            };

            let subject = QuerySubject {
                rollout: rollout.id,
                service_index: index,
                service: &canary.service,
                groups: Sides::new(&canary.group, control),
            };
            for name in &rollout.plan.queries {
                let query = queries.get(name);
                targets.extend(analysis.query_windows.take_due(name, query, &subject, now));
            }
        }
        targets
    }

    /// Adds a query's canary and control values to the current interval.
    ///
    /// A value is `None` if the query returned no data for that release.
    pub fn add_query_result(
        &mut self,
        target: &QueryTarget,
        result: Result<[Option<f64>; 2], String>,
    ) {
        if let Some(service) = self.services.get_mut(target.service_index) {
            service.query_windows.record(target, result);
        }
    }

    /// Decides the rollout's next move. Call once per interval.
    pub fn decide(&mut self, registry: &Registry, rollout: &Rollout) -> (Move, Finding) {
        let (next_move, reason) = self.next_move(registry, rollout);
        self.reason = reason;
        (next_move, self.reason.render(rollout))
    }

    /// Returns the reason for the last move returned by [`Self::decide`].
    pub fn reason(&self) -> &Reason {
        &self.reason
    }

    fn next_move(&mut self, registry: &Registry, rollout: &Rollout) -> (Move, Reason) {
        let stay = (Move::Stay, Reason::default());
        if !rollout.is_under_analysis() {
            self.state.waits_for = None;
            return stay;
        }

        // Make no move until this leader has analyzed an interval of the step. Before then, it
        // could shift traffic to the control without knowing that the control is worse.
        let has_findings = self
            .services
            .iter()
            .all(|service| service.findings.is_some());
        if self.state.step.is_some() && !has_findings {
            return stay;
        }

        let ((action, reason), worse_control) = self.evaluate_table(registry, rollout);
        let is_waiting = matches!(action, Action::Wait(_) | Action::Hold);
        self.state.waits_for = is_waiting.then(|| finding_to_wire(&reason.render(rollout)));
        if let Some(reason) = self.end_of_analysis(registry, rollout, is_waiting.then_some(&reason))
        {
            return (Move::Finalize, reason);
        }

        // A bake at its starting share can't step back, so restart its timer while the service is
        // degraded. Otherwise the service could exceed the thresholds for the whole bake, and the
        // bake would pass after one healthy minute.
        let is_service_worse = self
            .classifications()
            .any(|classification| classification == Classification::ServiceWorse);
        if is_waiting && is_service_worse && rollout.is_at_starting_share() {
            self.services.iter_mut().for_each(Analysis::restart_clock);
        }

        // Operators are normally notified by the transition to `Held`. If the canary starts failing
        // while the rollout is already paused or held, there is no such transition, so send a
        // one-time warning instead.
        if action == Action::Hold && self.has_worse_canary() && !self.state.has_warned_of_canary {
            self.state.has_warned_of_canary = true;
            if matches!(rollout.state, State::Paused | State::Held) {
                return (Move::Warn, reason);
            }
        }

        // A step that waits too long is held. Only count waiting time after the step's planned
        // duration has elapsed.
        let is_collecting = reason.cause == Cause::Analysis && self.is_collecting_requests(rollout);
        let is_overdue = self.is_overdue(rollout) && !is_collecting;
        if is_waiting && is_overdue && rollout.state != State::Paused {
            self.state.waited_intervals += 1;
        }

        self.choose_move(rollout, (action, reason), worse_control)
    }

    /// Converts the decision table's action into a move, saving any state that later decisions
    /// need.
    fn choose_move(
        &mut self,
        rollout: &Rollout,
        (action, reason): ActionWithReason,
        worse_control: Option<Reason>,
    ) -> (Move, Reason) {
        let stay = (Move::Stay, Reason::default());
        let is_paused = rollout.state == State::Paused;
        let state = &mut self.state;
        let has_control_problem = worse_control.is_some() || state.is_rollback_unsafe;

        match action {
            // Arm order matters: rolling back is the only move that a paused rollout can make.
            Action::RollBack => (Move::RollBack, reason),
            _ if is_paused => stay,
            Action::StepBack => {
                state.step_back_reason = reason.render(rollout).message;
                state.is_trial = false;
                if reason.is_outage() {
                    // The limit keeps a lost proposal from being counted twice.
                    state.early_steps_back = state.early_steps_back.min(state.steps_back) + 1;
                }
                (Move::StepBack, reason)
            }
            Action::TryRollBack => {
                state.step_back_reason = reason.render(rollout).message;
                state.is_trial = true;
                state.is_rollback_unsafe = false;
                (Move::TryRollBack, reason.and(Clause::Trial))
            }
            Action::Return => {
                if let Some(control) = worse_control {
                    state.is_rollback_unsafe = true;
                    state.step_back_reason = control.render(rollout).message;
                }
                (Move::Return, reason)
            }
            Action::Advance => self.pass_step(rollout),
            _ if has_control_problem && !state.has_warned => {
                state.has_warned = true;
                let stored_reason = || moves::step_back_reason(state, Cause::ControlWorse);
                (Move::Warn, worse_control.unwrap_or_else(stored_reason))
            }
            Action::Hold => (Move::Hold, reason),
            // Only release a hold once the windows are full. A new leader's empty windows look
            // healthy even if the problem persists.
            Action::Run if rollout.state == State::Held && self.has_full_windows(rollout) => {
                self.state.waited_intervals = 0;
                (Move::Continue, Reason::default())
            }
            Action::Run | Action::Wait(_) => stay,
        }
    }

    /// Returns a checkpoint from which another leader can resume.
    pub fn checkpoint(&self) -> RolloutCheckpoint {
        RolloutCheckpoint {
            intervals: self.counted_intervals(),
            services: self.services.iter().map(Analysis::checkpoint).collect(),
            ..self.state.clone()
        }
    }

    /// Returns whether the last interval changed state that must survive a leader change.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.services.iter().any(|service| service.needs_checkpoint)
    }

    /// Returns whether it's time to tear down a completed rollout's controls.
    pub(crate) fn is_teardown_due(&self, rollout: &Rollout) -> bool {
        let seconds = rollout.plan.teardown_after_seconds.unwrap_or_default();
        rollout.awaits_teardown
            && self.state.waits_for.is_none()
            && self.state.elapsed_intervals >= step::intervals_for(&rollout.plan, seconds)
    }

    pub(crate) fn has_baseline(&self) -> bool {
        self.services.iter().all(Analysis::has_baseline)
    }

    fn has_worse_canary(&self) -> bool {
        self.classifications()
            .any(|classification| classification >= Classification::WorseUnderLoad)
    }

    /// Returns the latest classification of every signal, across all services.
    fn classifications(&self) -> impl Iterator<Item = Classification> {
        self.services
            .iter()
            .flat_map(|service| &service.findings)
            .flat_map(|findings| &findings.signals)
            .map(|(classification, _)| *classification)
    }

    /// Updates the timers that the decision table uses to tell how long a condition has lasted.
    fn update_timers(&mut self, rollout: &Rollout) {
        let any_signal_is = |wanted: &[Classification]| {
            self.classifications()
                .any(|classification| wanted.contains(&classification))
        };
        let is_idle = self
            .services
            .iter()
            .any(|service| service.clock().idle_intervals > 0);
        let is_healthy = !any_signal_is(&[
            Classification::ServiceWorse,
            Classification::ServiceUnstable,
            Classification::Suspected,
        ]);
        let is_worse = any_signal_is(&[
            Classification::WorseMean,
            Classification::SustainedWorseMean,
        ]);
        let is_inconclusive = any_signal_is(&[Classification::Inconclusive]);
        let is_suspected = any_signal_is(&[Classification::Suspected]);
        let waits_for_dependency =
            self.dependency.is_some() && any_signal_is(&[Classification::ServiceWorse]);

        // A query can show a regression even when callers report no traffic. With
        // `--if-no-data hold`, those intervals don't count toward a rollback.
        let is_missing_traffic = is_idle && rollout.plan.if_no_data == IfNoData::Hold;
        let state = &mut self.state;
        if is_worse {
            state.worse_intervals += u32::from(!is_missing_traffic);
        } else if !is_inconclusive {
            state.worse_intervals = 0;
        }

        if is_suspected {
            state.suspected_intervals += 1;
        } else {
            state.suspected_intervals = 0;
        }

        if is_healthy {
            state.healthy_intervals += u32::from(!is_idle);
        } else {
            state.healthy_intervals = 0;
        }

        state.dependency_intervals += u32::from(waits_for_dependency);
        // After a long healthy stretch, reset the step-back count and the time spent waiting for
        // dependencies. Don't do this for a bake: it restarts after every step back, so resetting
        // the count could make it loop forever.
        let is_stepped_back = rollout.stepped_back_from.is_some();
        if state.healthy_intervals >= WAIT_MAX && !is_stepped_back && !rollout.is_bake() {
            state.steps_back = 0;
            state.early_steps_back = 0;
            state.dependency_intervals = 0;
        }

        // A control that struggled may only have been cold, so try it again in the next incident.
        let has_recovered = rollout.has_all_traffic() && state.healthy_intervals >= SETTLING;
        if has_recovered && !moves::has_stepped_back_too_often(state) {
            state.is_rollback_unsafe = false;
        }

        // Traffic during an outage can't show that the canary is healthy, so restart the step once
        // the service recovers.
        self.is_in_outage |= waits_for_dependency;
        if is_healthy && self.is_in_outage {
            self.is_in_outage = false;
            if rollout.is_live() {
                // Clearing the start time makes `sync_step` treat the current step as new.
                state.step_started_at_ms = 0;
                self.sync_step(rollout);
            }
        }
    }

    /// Runs the decision table and returns its action. If a control is worse than its canary, the
    /// second value describes the control's problem.
    fn evaluate_table(
        &self,
        registry: &Registry,
        rollout: &Rollout,
    ) -> (ActionWithReason, Option<Reason>) {
        let blocker = |action| find_blocker(registry, rollout, action);
        let state = &self.state;
        let step = self.step(rollout);
        let mut needed_intervals = step.map_or(0, |step| step.intervals);
        if rollout.stepped_back_from.is_some() {
            needed_intervals = needed_intervals.min(REPEATED_STEP_MAX);
        }
        let has_minute_of_data = self
            .services
            .iter()
            .all(|service| service.clock().observed_intervals >= INTERVALS_PER_MINUTE)
            || state.elapsed_intervals >= LONG_WINDOW;
        let has_control_capacity = rollout.canaries.iter().all(|canary| {
            let service = registry.service(&canary.service);
            service.is_some_and(|service| service.check_control(canary).is_ok())
        });

        let inputs = Inputs {
            rollout,
            step,
            services: self
                .services
                .iter()
                .flat_map(|service| &service.findings)
                .collect(),
            is_overdue: self.is_overdue(rollout),
            is_complete: self.counted_intervals() >= needed_intervals
                && self.has_full_windows(rollout),
            has_minute_of_data,
            awaits_callers: !self.has_started() && rollout.is_live(),
            dependency: self.dependency.as_ref().map(|suspect| &suspect.dependency),
            checkpoint: state,
            has_baseline: self.has_baseline(),
            has_control_capacity,
            blocker: &blocker,
        };
        (moves::decide(&inputs), inputs.worse_control())
    }

    /// Returns `Some` if it's time to stop monitoring a rollout that is no longer live.
    ///
    /// The returned reason is normally empty. If the monitoring period ends with an unresolved
    /// problem (`waits_for`), that problem is returned instead, and an operator must decide what to
    /// do with the controls.
    fn end_of_analysis(
        &self,
        registry: &Registry,
        rollout: &Rollout,
        waits_for: Option<&Reason>,
    ) -> Option<Reason> {
        let monitoring_intervals = step::intervals_for(&rollout.plan, STEP_BACK_SECONDS);
        // A release that has just regained all traffic may be about to fail again.
        let is_monitoring_over = self.state.elapsed_intervals >= WAIT_MAX
            && self
                .services
                .iter()
                .any(|service| service.clock().intervals_since_shipping >= monitoring_intervals);
        let cannot_analyze = self
            .services
            .iter()
            .all(|service| service_skip_reason(&service.verdict).is_some());
        let has_ended = !rollout.is_live()
            && (is_monitoring_over || cannot_analyze || !registry.has_controls_available(rollout));

        if !has_ended {
            return None;
        }
        match waits_for {
            Some(reason) if is_monitoring_over => Some(reason.clone()),
            _ => Some(Reason::default()),
        }
    }

    /// Returns whether the step's planned duration has elapsed.
    fn is_overdue(&self, rollout: &Rollout) -> bool {
        self.state.elapsed_intervals >= self.step(rollout).map_or(0, |step| step.intervals)
    }

    /// Returns whether a low-traffic service just needs more time to collect enough requests.
    ///
    /// Holding such a rollout is pointless, since the operator could only wait as well.
    fn is_collecting_requests(&self, rollout: &Rollout) -> bool {
        let intervals_max =
            COLLECTION_BAKES_MAX * step::intervals_for(&rollout.plan, rollout.plan.bake_seconds);
        let is_collecting = |service: &Analysis| {
            let requests = service.verdict.canary_requests + service.verdict.control_requests;
            requests < COLLECTION_REQUESTS_MAX && !service.clock().is_missing_traffic()
        };

        self.state.elapsed_intervals < intervals_max && self.services.iter().any(is_collecting)
    }

    /// Returns whether the step's timer has started, which happens once all polling callers have
    /// picked up the new weights.
    fn has_started(&self) -> bool {
        self.state.elapsed_intervals > 0 || !self.awaits_callers
    }

    fn step(&self, rollout: &Rollout) -> Option<Step> {
        self.state.step.map(|index| Step::new(&rollout.plan, index))
    }

    fn counted_intervals(&self) -> u32 {
        self.services
            .iter()
            .map(|service| service.clock().counted_intervals)
            .min()
            .unwrap_or(0)
    }

    /// Returns whether this leader has observed `LONG_WINDOW` intervals of the step. A step shorter
    /// than that must have been observed for its full length.
    fn has_full_windows(&self, rollout: &Rollout) -> bool {
        let window = self
            .step(rollout)
            .map_or(0, |step| step.intervals.min(LONG_WINDOW));
        self.services
            .iter()
            .all(|service| service.clock().observed_intervals >= window)
    }

    /// Returns the move that follows a passed step: either a planned pause or the next step.
    fn pass_step(&mut self, rollout: &Rollout) -> (Move, Reason) {
        let Some(step) = self.step(rollout) else {
            return (Move::Advance, Reason::default());
        };
        if step.phase == Phase::Bake {
            for service in &mut self.services {
                service.bake = Some(service.verdict.clone());
            }
        }

        // Don't pause again on steps that are being repeated after a step back.
        let plan = &rollout.plan;
        let is_highest_step = step.index == self.state.highest_step;
        if is_highest_step && plan.pause_for_checks && rollout.resumed_from == Cause::None {
            return (
                Move::Pause,
                Reason::new(Cause::Check, Clause::AwaitingCheck(step.share)),
            );
        }
        if is_highest_step
            && plan.pause_at.contains(&step.share)
            && rollout.resumed_from != Cause::PauseAt
        {
            return (
                Move::Pause,
                Reason::new(Cause::PauseAt, Clause::PlannedPause(step.share)),
            );
        }

        let finding = if step.relies_on_baseline {
            summary::describe_whole_service(&self.services)
        } else if rollout.is_at_last_step() {
            summary::describe_completion(rollout, &self.services)
        } else {
            Finding::default()
        };
        (Move::Advance, finding.into())
    }
}

/// Returns the reason the registry would reject `action`, if any.
fn find_blocker(registry: &Registry, rollout: &Rollout, action: Action) -> Option<Reason> {
    let rejection = match action {
        Action::Advance => return registry.check_next_step(rollout).err().map(Reason::from),
        Action::Return => {
            let step = rollout.return_target()?;
            return registry.check_step(rollout, step).err().map(Reason::from);
        }
        Action::StepBack => registry.check_step_back(rollout).err(),
        Action::RollBack | Action::TryRollBack | Action::Run | Action::Wait(_) | Action::Hold => {
            registry.check_roll_back(rollout).err()
        }
    };
    rejection
        .map(|rejection| Reason::new(Cause::ControlTooSmall, Clause::Text(rejection.to_string())))
}
