//! Judges one rollout: passes its intervals to the analysis of each service, keeps the times that
//! the table of moves needs, and turns the table's decision into a move of the registry.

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
use crate::queries::{Queries, QueryTarget};
use crate::reason::{Clause, Reason};
use crate::sides::Sides;
use crate::signals::EVIDENCE_THRESHOLD;
use crate::step::{self, LONG_WINDOW, MINUTE, Phase, Step, TREND, WAIT_MAX};

/// How long a rollout can step back after it has shipped.
const STEP_BACK_SECONDS: u32 = 3_600;

/// A step that waits for more calls is not held until its service has had `COLLECTION_REQUESTS_MAX` calls,
/// or the step has lasted `COLLECTION_BAKES_MAX` times as long as the bake.
const COLLECTION_REQUESTS_MAX: u64 = 4_000;
const COLLECTION_BAKES_MAX: u32 = 12;

/// The leader's analysis of one rollout. It only proposes moves: it follows the steps that the
/// registry has made.
#[derive(Debug)]
pub struct Analyzer {
    /// The analysis of each service, in the order of the rollout's canaries.
    services: Vec<Analysis>,
    /// The checkpoint, without its fields `services` and `intervals`.
    state: RolloutCheckpoint,
    /// Whether polling callers still use an older route. Calls are judged meanwhile, but the time
    /// of a step does not begin.
    pub(crate) awaits_callers: bool,
    /// The dependency that likely causes the failures of a service, now or a short time ago.
    dependency: Option<SuspectedDependency>,
    /// Whether a dependency has made the service worse, and the service is not yet healthy again.
    is_in_outage: bool,
    reason: Reason,
}

#[derive(Debug)]
struct SuspectedDependency {
    dependency: Dependency,
    /// The intervals since the dependency was last found to be the likely cause.
    age: u32,
}

impl Analyzer {
    /// Continues from the checkpoint of a rollout. `history` has the calls before its start.
    pub fn new(rollout: &Rollout, history: &History) -> Self {
        let mut state = stored_checkpoint(rollout);
        let mut stored = std::mem::take(&mut state.services).into_iter();
        let services = rollout.canaries.iter().map(|canary| {
            let service = canary.service.as_str();
            let before = history.minutes(service, &canary.controls, canary.baseline_until);
            Analysis::new(&rollout.plan, stored.next().unwrap_or_default(), &before)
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

    /// Begins the current step of the rollout, unless that step has already begun. Returns whether
    /// a new step has begun.
    pub fn sync_step(&mut self, rollout: &Rollout) -> bool {
        let Some(index) = rollout.position() else {
            return false;
        };
        if is_for_current_step(&self.state, rollout) {
            return false;
        }

        let state = &mut self.state;
        state.step = Some(index);
        state.step_started_at_ms = rollout.step_started_at.as_millis();
        state.highest_step = state.highest_step.max(index);
        state.elapsed_intervals = 0;
        state.waited_intervals = 0;
        state.worse_intervals = 0;
        state.waits_for = None;

        let is_stepped_back = rollout.stepped_back_from.is_some();
        if is_stepped_back != state.is_stepped_back {
            state.steps_back += u32::from(is_stepped_back);
            state.is_stepped_back = is_stepped_back;
            state.healthy_intervals = 0;
        }

        let step = Step::new(&rollout.plan, index);
        for service in &mut self.services {
            service.start_step(&step);
        }
        true
    }

    /// Adds one interval: the calls to each service, in the order of the canaries. `now` is the
    /// wall clock.
    pub fn add(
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
            now,
        };
        for ((service, canary), load) in self.services.iter_mut().zip(&rollout.canaries).zip(loads)
        {
            service.add(&snapshot, canary, load);
        }

        let evidence = self
            .services
            .iter()
            .map(|service| service.evidence)
            .fold(0.0, f64::max);
        // Evidence grows by factors, so its way to the threshold is shown on a logarithmic scale.
        self.state.evidence_percent =
            (evidence.log(EVIDENCE_THRESHOLD).clamp(0.0, 1.0) * 100.0) as u32;

        self.update_timers(rollout);
    }

    /// Sets the dependency that likely causes the failures of a service now. Call it once for each
    /// interval. A service stays worse than its baseline for some time after its failures have
    /// ended, so a dependency that has recovered is remembered for that time.
    pub(crate) fn set_dependency(&mut self, found: Option<Dependency>) {
        let mut earlier = self.dependency.take();
        if let Some(earlier) = &mut earlier {
            earlier.age += 1;
        }
        let earlier = earlier.filter(|earlier| earlier.age <= TREND);
        let found = found.map(|dependency| SuspectedDependency { dependency, age: 0 });

        // A dependency with a recent change is preferred. In a tie, `max_by_key` returns the last
        // item, which is the newer finding.
        self.dependency = earlier
            .into_iter()
            .chain(found)
            .max_by_key(|suspect| suspect.dependency.change.is_some());
    }

    /// The calls of the last interval that only the instances have counted.
    pub(crate) fn take_scraped(&mut self) -> impl Iterator<Item = (ServiceName, GroupName, Load)> {
        self.services
            .iter_mut()
            .flat_map(|service| std::mem::take(&mut service.scraped))
    }

    /// The instances to scrape. Call it once for each interval.
    pub fn scrape_targets(&mut self, registry: &Registry, rollout: &Rollout) -> Vec<ScrapeTarget> {
        let mut targets = Vec::new();
        if self.state.step.is_none() {
            return targets;
        }

        let services = self.services.iter_mut().zip(&rollout.canaries);
        for (index, (analysis, canary)) in services.enumerate() {
            if let Some(service) = registry.service(&canary.service) {
                targets.extend(analysis.metrics.targets(service, rollout, index));
            }
        }
        targets
    }

    /// Adds the result of a scrape to the current interval. `at` is from a monotonic clock.
    pub fn add_scrape(
        &mut self,
        target: &ScrapeTarget,
        at: Duration,
        result: Result<Scrape, ScrapeError>,
    ) {
        if let Some(service) = self.services.get_mut(target.service) {
            service.metrics.add_scrape(target, at, result);
        }
    }

    /// The queries whose window has ended. After the bake there are none.
    pub fn due_queries(
        &mut self,
        rollout: &Rollout,
        queries: &Queries,
        now: Timestamp,
    ) -> Vec<QueryTarget> {
        let mut targets = Vec::new();
        let has_queries = self
            .step(rollout)
            .is_some_and(|step| step.phase <= Phase::Bake);
        if !rollout.is_under_analysis() || !has_queries {
            return targets;
        }

        let services = self.services.iter_mut().zip(&rollout.canaries);
        for (index, (analysis, canary)) in services.enumerate() {
            let Some(control) = canary.controls.first() else {
                continue;
            };
            for name in &rollout.plan.queries {
                let releases = (&canary.service, Sides::new(&canary.group, control));
                let query = (name.as_str(), queries.get(name));
                targets.extend(
                    analysis
                        .windows
                        .due(query, releases, (rollout.id, index), now),
                );
            }
        }
        targets
    }

    /// Adds the values of the canary and its control to the current interval. `None` means that
    /// the query has returned nothing.
    pub fn add_query_result(
        &mut self,
        target: &QueryTarget,
        result: Result<[Option<f64>; 2], String>,
    ) {
        if let Some(service) = self.services.get_mut(target.service) {
            service.windows.add(target, result);
        }
    }

    /// Decides on the next move. Call it once for each interval.
    pub fn decide(&mut self, registry: &Registry, rollout: &Rollout) -> (Move, Finding) {
        let (next_move, reason) = self.next_move(registry, rollout);
        self.reason = reason;
        (next_move, self.reason.render(rollout))
    }

    /// The reason for the move that [`Self::decide`] last returned.
    pub fn reason(&self) -> &Reason {
        &self.reason
    }

    fn next_move(&mut self, registry: &Registry, rollout: &Rollout) -> (Move, Reason) {
        let stay = (Move::Stay, Reason::default());
        if !rollout.is_under_analysis() {
            self.state.waits_for = None;
            return stay;
        }

        // A service has no findings until this leader has judged an interval of the step. Until
        // then the leader does not know whether the control is worse, so any move could do harm.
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

        // Otherwise a bake that couldn't step back would pass in the first healthy minute after
        // spending its whole duration beyond the thresholds.
        let is_service_worse = self
            .classifications()
            .any(|found| found == Classification::ServiceWorse);
        if is_waiting && is_service_worse && rollout.is_at_starting_share() {
            self.services.iter_mut().for_each(Analysis::restart_clock);
        }

        // People learn why a rollout is held from its change to the state `Held`. A rollout that is
        // already paused or held makes no such change when its canary begins to fail. So it sends a
        // warning instead, and only once.
        if action == Action::Hold
            && self.has_worse_canary()
            && !std::mem::replace(&mut self.state.has_warned_of_canary, true)
            && matches!(rollout.state, State::Paused | State::Held)
        {
            return (Move::Warn, reason);
        }

        // Only the time after the planned end of the step counts as waiting, and so leads to a
        // hold.
        let is_collecting = reason.cause == Cause::Analysis && self.is_collecting_requests(rollout);
        let is_overdue = self.is_overdue(rollout) && !is_collecting;
        if is_waiting && is_overdue && rollout.state != State::Paused {
            self.state.waited_intervals += 1;
        }

        self.choose_move(rollout, (action, reason), worse_control)
    }

    /// Turns the decision of the table into a move of the registry, and records what later
    /// decisions must know about it.
    fn choose_move(
        &mut self,
        rollout: &Rollout,
        (action, reason): ActionWithReason,
        worse_control: Option<Reason>,
    ) -> (Move, Reason) {
        let stay = (Move::Stay, Reason::default());
        let is_paused = rollout.state == State::Paused;
        let state = &mut self.state;

        match action {
            // The order of the arms matters: a paused rollout makes no move but a rollback.
            Action::RollBack => (Move::RollBack, reason),
            _ if is_paused => stay,
            Action::StepBack => {
                state.step_back_reason = reason.render(rollout).message;
                state.is_trial = false;
                (Move::StepBack, reason)
            }
            Action::TryRollBack => {
                state.step_back_reason = reason.render(rollout).message;
                state.is_trial = true;
                (Move::TryRollBack, reason.and(Clause::Trial))
            }
            Action::Return => {
                if let Some(control) = worse_control {
                    state.is_rollback_unsafe = true;
                    state.step_back_reason = control.render(rollout).message;
                }
                (Move::Return, reason)
            }
            Action::Advance => self.pass(rollout),
            _ if !state.has_warned && (worse_control.is_some() || state.is_rollback_unsafe) => {
                state.has_warned = true;
                let earlier = || {
                    Reason::new(
                        Cause::ControlWorse,
                        Clause::Text(state.step_back_reason.clone()),
                    )
                };
                (Move::Warn, worse_control.unwrap_or_else(earlier))
            }
            Action::Hold => (Move::Hold, reason),
            // A hold ends only when the windows are full. A new leader begins with empty windows,
            // in which nothing looks wrong even if the cause of the hold has not ended.
            Action::Run if rollout.state == State::Held && self.has_full_windows(rollout) => {
                self.state.waited_intervals = 0;
                (Move::Continue, Reason::default())
            }
            Action::Run | Action::Wait(_) => stay,
        }
    }

    /// The state from which another leader can continue.
    pub fn checkpoint(&self) -> RolloutCheckpoint {
        RolloutCheckpoint {
            intervals: self.counted_intervals(),
            services: self.services.iter().map(Analysis::checkpoint).collect(),
            ..self.state.clone()
        }
    }

    /// Whether the last interval has changed something that a new leader must not lose.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.services.iter().any(|service| service.needs_checkpoint)
    }

    /// Whether the controls of a rollout that is done should be torn down now.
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

    /// The latest answers of all signals of all services.
    fn classifications(&self) -> impl Iterator<Item = Classification> {
        self.services
            .iter()
            .flat_map(|service| &service.findings)
            .flat_map(|findings| &findings.signals)
            .map(|(classification, _)| *classification)
    }

    /// Counts for how long the states have lasted that the table of moves waits for.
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

        // A query can be worse although no caller reports calls. If the plan holds the rollout
        // without data, such intervals do not count towards a rollback.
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
        // After a long healthy time, earlier trouble no longer counts against the rollout. A bake
        // starts over after each step back, so it would never end if it forgot them.
        if state.healthy_intervals >= WAIT_MAX && !state.is_stepped_back && !rollout.is_bake() {
            state.steps_back = 0;
            state.dependency_intervals = 0;
        }

        // The calls of an outage cannot prove that the canary is good. So the step begins again
        // afterwards, as it does after a step back.
        self.is_in_outage |= waits_for_dependency;
        if is_healthy && std::mem::take(&mut self.is_in_outage) && rollout.is_live() {
            // Without a step, `sync_step` takes the current step for a new one.
            state.step = None;
            self.sync_step(rollout);
        }
    }

    /// Returns the decision of the table of moves, and the finding that a control is worse.
    fn evaluate_table(
        &self,
        registry: &Registry,
        rollout: &Rollout,
    ) -> (ActionWithReason, Option<Reason>) {
        let blocker = |action| find_blocker(registry, rollout, action);
        let state = &self.state;
        let step = self.step(rollout);
        let needed_intervals = step.map_or(0, |step| step.intervals);
        let has_minute_of_data = self
            .services
            .iter()
            .all(|service| service.clock().seen >= MINUTE)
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

    /// Returns a finding if the analysis of a rollout that is no longer live ends now. If the time
    /// of the analysis ends while the rollout `waits_for` something, that is the finding, and an
    /// operator must decide about the controls. Otherwise the finding is empty.
    fn end_of_analysis(
        &self,
        registry: &Registry,
        rollout: &Rollout,
        waits_for: Option<&Reason>,
    ) -> Option<Reason> {
        let hour = step::intervals_for(&rollout.plan, STEP_BACK_SECONDS);
        let is_over = self
            .services
            .iter()
            .any(|service| service.clock().since_full_traffic >= hour);
        let cannot_analyze = self
            .services
            .iter()
            .all(|service| service_skip_reason(&service.verdict).is_some());
        let has_ended = !rollout.is_live()
            && (is_over || cannot_analyze || !registry.has_controls_available(rollout));

        if !has_ended {
            return None;
        }
        match waits_for {
            Some(reason) if is_over => Some(reason.clone()),
            _ => Some(Reason::default()),
        }
    }

    /// Whether the planned time of the step has elapsed.
    fn is_overdue(&self, rollout: &Rollout) -> bool {
        self.state.elapsed_intervals >= self.step(rollout).map_or(0, |step| step.intervals)
    }

    /// Whether a quiet service gets its usual calls, and has had too few of them for a verdict. A
    /// hold would only ask a person to wait too.
    fn is_collecting_requests(&self, rollout: &Rollout) -> bool {
        let limit =
            COLLECTION_BAKES_MAX * step::intervals_for(&rollout.plan, rollout.plan.bake_seconds);
        let is_collecting = |service: &Analysis| {
            let requests = service.verdict.canary_requests + service.verdict.control_requests;
            requests < COLLECTION_REQUESTS_MAX && !service.clock().is_missing_traffic()
        };

        self.state.elapsed_intervals < limit && self.services.iter().any(is_collecting)
    }

    /// Whether the time of the step runs. It begins when all polling callers use the step's
    /// weights, and does not stop again.
    fn has_started(&self) -> bool {
        self.state.elapsed_intervals > 0 || !self.awaits_callers
    }

    fn step(&self, rollout: &Rollout) -> Option<Step> {
        self.state.step.map(|index| Step::new(&rollout.plan, index))
    }

    fn counted_intervals(&self) -> u32 {
        self.services
            .iter()
            .map(|service| service.clock().counted)
            .min()
            .unwrap_or(0)
    }

    /// Whether this leader has seen the last minutes of the step, or all of a shorter step.
    fn has_full_windows(&self, rollout: &Rollout) -> bool {
        let window = self
            .step(rollout)
            .map_or(0, |step| step.intervals.min(LONG_WINDOW));
        self.services
            .iter()
            .all(|service| service.clock().seen >= window)
    }

    /// The move after a step that has passed: a planned pause, or the next step.
    fn pass(&mut self, rollout: &Rollout) -> (Move, Reason) {
        let Some(step) = self.step(rollout) else {
            return (Move::Advance, Reason::default());
        };
        if step.phase == Phase::Bake {
            for service in &mut self.services {
                service.bake = Some(service.verdict.clone());
            }
        }

        // After a step back, the steps that have had their pause do not pause again.
        let plan = &rollout.plan;
        let is_new = step.index == self.state.highest_step;
        if is_new && plan.pause_for_checks && rollout.resumed_from == Cause::None {
            return (
                Move::Pause,
                Reason::new(Cause::Check, Clause::AwaitingCheck(step.share)),
            );
        }
        if is_new && plan.pause_at.contains(&step.share) && rollout.resumed_from != Cause::PauseAt {
            return (
                Move::Pause,
                Reason::new(Cause::PauseAt, Clause::PlannedPause(step.share)),
            );
        }

        let message = if step.relies_on_baseline {
            summary::describe_whole_service(&self.services)
        } else if rollout.is_at_last_step() {
            summary::describe_completion(rollout, &self.services)
        } else {
            String::new()
        };
        (
            Move::Advance,
            Reason::new(Cause::None, Clause::Text(message)),
        )
    }
}

/// Asks the registry why an action is not possible now.
fn find_blocker(registry: &Registry, rollout: &Rollout, action: Action) -> Option<Reason> {
    let rejection = match action {
        Action::Advance => return registry.check_next_step(rollout).err().map(Reason::from),
        Action::Return => {
            let step = rollout.stepped_back_from?;
            return registry.check_step(rollout, step).err().map(Reason::from);
        }
        Action::StepBack => registry.check_step_back(rollout).err(),
        _ => registry.check_roll_back(rollout).err(),
    };
    rejection
        .map(|rejection| Reason::new(Cause::ControlTooSmall, Clause::Text(rejection.to_string())))
}
