//! Schedules the intervals of all rollouts, and turns the decisions of their judges into commands.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use trimtab_load::causes::{AlarmsByService, RecentChange};
use trimtab_load::history::History;
use trimtab_load::load::Load;
use trimtab_load::poll::{Cursor, Poll};
use trimtab_load::scrape::Scrape;
use trimtab_load::scrape::error::ScrapeError;
use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_registry::command::MoveRollout;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::{Cause, Finding, Move, Rollout, State};
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use crate::analyzer::Analyzer;
use crate::checkpoint::finding_to_wire;
use crate::metrics::ScrapeTarget;
use crate::moves::Dependency;
use crate::queries::{Queries, QueryTarget};
use crate::reason::Reason;
use crate::step::{MINUTE, interval_seconds};

/// The time between two calls of [`Controller::tick`]. It may be longer, but not shorter.
pub const TICK: Duration = Duration::from_secs(1);

/// The rollouts as one leader sees them. A new term needs a new controller.
///
/// In each tick, call [`Self::tick`], poll the replicas, and call [`Self::analyze`].
#[derive(Debug)]
pub struct Controller {
    term: u64,
    rollouts: BTreeMap<Revision, TrackedRollout>,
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
struct TrackedRollout {
    /// The ticks until the current interval ends.
    ticks_left: u32,
    /// The intervals since the last command, which stored a checkpoint.
    unsaved_intervals: u32,
    analyzer: Analyzer,
    cursor: Cursor,
    /// Why the last teardown was refused.
    rejection: Option<Finding>,
}

impl Controller {
    /// Creates the controller of a leader that has applied all entries of earlier terms.
    pub fn new(term: u64) -> Self {
        let rollouts = BTreeMap::new();
        Self { term, rollouts }
    }

    /// The term of the leader that has created this controller.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Counts one [`TICK`]. Returns the services whose totals [`Self::analyze`] needs now.
    pub fn tick(&mut self, registry: &Registry, history: &History) -> Vec<ServiceName> {
        let rollouts = registry.rollouts();
        self.rollouts
            .retain(|id, _| rollouts.get(*id).is_some_and(|rollout| rollout.is_open()));

        let mut services = Vec::new();
        for rollout in rollouts.open() {
            let tracked = self
                .rollouts
                .entry(rollout.id)
                .or_insert_with(|| TrackedRollout::new(rollout, history));
            tracked.tick(rollout);
            if tracked.ticks_left == 0 && rollout.is_under_analysis() {
                let canaries = rollout.canaries.iter();
                services.extend(canaries.map(|canary| canary.service.clone()));
            }
        }

        // A shipped rollout and its successor have the same service. A service that is named twice
        // would have its calls counted twice.
        services.sort_unstable();
        services.dedup();
        services
    }

    /// Sets the services whose polling callers still use an older route. A step begins when they
    /// follow.
    pub fn await_callers(&mut self, registry: &Registry, services: &[ServiceName]) {
        for (id, tracked) in &mut self.rollouts {
            let mut canaries = registry
                .rollouts()
                .get(*id)
                .into_iter()
                .flat_map(|rollout| &rollout.canaries);
            tracked.analyzer.awaits_callers =
                canaries.any(|canary| services.contains(&canary.service));
        }
    }

    /// The instances to scrape in this tick. Call it before [`Self::analyze`].
    pub fn scrape_targets(&mut self, registry: &Registry) -> Vec<ScrapeTarget> {
        let mut targets = Vec::new();
        for (id, tracked) in &mut self.rollouts {
            if tracked.ticks_left == 0
                && let Some(rollout) = registry.rollouts().get(*id)
                && rollout.is_under_analysis()
            {
                targets.extend(tracked.analyzer.scrape_targets(registry, rollout));
            }
        }
        targets
    }

    /// Adds the result of a scrape, whenever it has arrived. `at` is from a monotonic clock.
    pub fn add_scrape(
        &mut self,
        target: &ScrapeTarget,
        at: Duration,
        result: Result<Scrape, ScrapeError>,
    ) {
        if let Some(tracked) = self.rollouts.get_mut(&target.rollout) {
            tracked.analyzer.add_scrape(target, at, result);
        }
    }

    /// The queries to send now. `queries` are those that this replica knows.
    pub fn due_queries(
        &mut self,
        registry: &Registry,
        queries: &Queries,
        now: Timestamp,
    ) -> Vec<QueryTarget> {
        let mut targets = Vec::new();
        for (id, tracked) in &mut self.rollouts {
            if let Some(rollout) = registry.rollouts().get(*id) {
                targets.extend(tracked.analyzer.due_queries(rollout, queries, now));
            }
        }
        targets
    }

    /// Adds the result of a query, whenever it has arrived. See [`Analyzer::add_query_result`].
    pub fn add_query_result(
        &mut self,
        target: &QueryTarget,
        result: Result<[Option<f64>; 2], String>,
    ) {
        if let Some(tracked) = self.rollouts.get_mut(&target.rollout) {
            tracked.analyzer.add_query_result(target, result);
        }
    }

    /// Ends the intervals that are due. `registry` is the one of the tick. `alarms` has the
    /// services with alarms. `now` is the wall clock.
    pub fn analyze(
        &mut self,
        registry: &Registry,
        poll: &Poll,
        alarms: &AlarmsByService,
        now: Timestamp,
    ) -> Vec<Decision> {
        let failed_requests = poll.failed_requests();
        let mut decisions = Vec::new();
        for (id, tracked) in &mut self.rollouts {
            if tracked.ticks_left > 0 {
                continue;
            }
            let Some(rollout) = registry.rollouts().get(*id) else {
                continue;
            };
            tracked.ticks_left = interval_seconds(&rollout.plan);

            let services = rollout
                .canaries
                .iter()
                .map(|canary| canary.service.as_str());
            let analyzer = &mut tracked.analyzer;
            if !rollout.is_under_analysis() {
                analyzer.add(registry, rollout, &[], now);
            } else if let Some(period) = tracked.cursor.advance(poll, services) {
                let causes = rollout.canaries.iter().filter_map(|canary| {
                    let errors = poll.recent_errors(canary.service.as_str());
                    let cause = failed_requests.cause_of(&canary.service, errors, alarms)?;
                    // A dependency that is part of this rollout is no external cause, so the
                    // rollout must not wait for it to recover.
                    if rollout.canary(&cause.service).is_some() {
                        return None;
                    }

                    let since = alarms.get(&cause.service)?.since;
                    let change = RecentChange::newest(registry, &cause.service, since, now);
                    Some(Dependency { cause, change })
                });
                analyzer.set_dependency(causes.max_by_key(|cause| cause.change.is_some()));
                analyzer.add(registry, rollout, &period.services, now);
            }

            let (mut next_move, mut finding) = analyzer.decide(registry, rollout);
            if next_move == Move::Stay && analyzer.is_teardown_due(rollout) {
                (next_move, finding) = tear_down(registry, rollout, &mut decisions);
            }

            tracked.unsaved_intervals += 1;
            let needs_checkpoint = rollout.is_under_analysis() && analyzer.needs_checkpoint();
            if should_propose_now(rollout, next_move, &finding)
                || needs_checkpoint
                || tracked.unsaved_intervals >= MINUTE
            {
                tracked.unsaved_intervals = 0;
                decisions.push(Decision::Move(MoveRollout {
                    term: self.term,
                    id: *id,
                    from: rollout.revision,
                    to: next_move,
                    finding,
                    checkpoint: tracked.checkpoint().encode_to_vec().into(),
                    at: now,
                }));
            }
        }
        decisions
    }

    /// Takes the calls that [`Self::analyze`] has found only in the metrics of instances, so that
    /// they can be shown to operators.
    pub fn take_scraped(&mut self) -> Vec<(ServiceName, GroupName, Load)> {
        self.rollouts
            .values_mut()
            .flat_map(|tracked| tracked.analyzer.take_scraped())
            .collect()
    }

    /// Records why a teardown was refused, for operators. It is tried again after each interval.
    pub fn record_teardown_rejection(&mut self, id: Revision, reason: &str) {
        if let Some(tracked) = self.rollouts.get_mut(&id) {
            tracked.rejection = Some(Finding::new(Cause::None, reason));
        }
    }

    /// The reason for the latest decision about a rollout.
    pub fn reason(&self, id: Revision) -> Option<&Reason> {
        Some(self.rollouts.get(&id)?.analyzer.reason())
    }

    /// The current checkpoint of a rollout.
    pub fn checkpoint(&self, id: Revision) -> Option<RolloutCheckpoint> {
        self.rollouts.get(&id).map(TrackedRollout::checkpoint)
    }
}

impl TrackedRollout {
    fn new(rollout: &Rollout, history: &History) -> Self {
        Self {
            ticks_left: first_ticks(rollout),
            unsaved_intervals: 0,
            analyzer: Analyzer::new(rollout, history),
            cursor: Cursor::default(),
            rejection: None,
        }
    }

    fn tick(&mut self, rollout: &Rollout) {
        if self.analyzer.sync_step(rollout) {
            // The first interval of a step starts after its weights are committed. So the step is
            // never shorter than planned.
            self.cursor = Cursor::default();
            self.rejection = None;
            self.ticks_left = first_ticks(rollout);
        }
        self.ticks_left = self.ticks_left.saturating_sub(1);
    }

    fn checkpoint(&self) -> RolloutCheckpoint {
        let mut checkpoint = self.analyzer.checkpoint();
        if checkpoint.waits_for.is_none() {
            checkpoint.waits_for = self.rejection.as_ref().map(finding_to_wire);
        }
        checkpoint
    }
}

/// The ticks until the first poll of a step. For a judged rollout that poll only records the totals
/// from which the first interval is counted, so it is made at once.
fn first_ticks(rollout: &Rollout) -> u32 {
    if rollout.is_under_analysis() {
        0
    } else {
        interval_seconds(&rollout.plan) + 1
    }
}

/// Whether a move must not wait for the next checkpoint.
fn should_propose_now(rollout: &Rollout, next_move: Move, finding: &Finding) -> bool {
    match next_move {
        Move::Stay => false,
        Move::Hold => {
            !matches!(rollout.state, State::Held | State::Completed)
                || rollout.finding.cause != finding.cause
        }
        _ => true,
    }
}

/// Adds the teardown of each remaining control to `decisions`. Once none is left, returns
/// `Move::EndTeardown` with a warning about any that were skipped.
fn tear_down(
    registry: &Registry,
    rollout: &Rollout,
    decisions: &mut Vec<Decision>,
) -> (Move, Finding) {
    let before = decisions.len();
    let mut skipped = Vec::new();
    for canary in &rollout.canaries {
        let Some(service) = registry.service(&canary.service) else {
            continue;
        };

        // A newer group with the name of a control is another release.
        let controls = canary
            .controls
            .iter()
            .filter_map(|name| service.group(name));
        for group in controls.filter(|group| !group.retiring && group.created < rollout.id) {
            if service.may_run_new_build(group) {
                skipped.push(format!("{} {}", canary.service, group.name));
            } else {
                decisions.push(Decision::TearDown {
                    id: rollout.id,
                    service: canary.service.clone(),
                    group: group.name.clone(),
                });
            }
        }
    }

    if decisions.len() > before {
        return (Move::Stay, Finding::default());
    }
    if skipped.is_empty() {
        return (Move::EndTeardown, Finding::default());
    }
    let warning = format!(
        "The teardown SKIPPED {}, where a process started after the switch and may be a new build",
        skipped.join(", ")
    );
    (Move::EndTeardown, Finding::new(Cause::None, warning))
}
