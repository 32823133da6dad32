//! Schedules analysis intervals for all rollouts and turns the resulting decisions into commands.
//!
//! Every command carries a checkpoint, so that a new leader loses little progress. The controller
//! proposes a command for each move, whenever important state changes, and at least once a minute.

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
use crate::step::{INTERVALS_PER_MINUTE, interval_seconds};

/// Minimum time between calls to [`Controller::tick`].
pub const TICK: Duration = Duration::from_secs(1);

/// Runs all rollouts on the leader. Create a new controller for each Raft term.
///
/// On every tick, call [`Self::tick`], poll the replicas, then call [`Self::analyze`].
#[derive(Debug)]
pub struct Controller {
    term: u64,
    rollouts: BTreeMap<Revision, TrackedRollout>,
}

/// An action for the leader to carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Propose this command. If it's lost, the decision is made again after the next interval.
    Move(MoveRollout),
    /// Tear down a control, subject to the usual guards.
    TearDown {
        /// The completed rollout.
        id: Revision,
        /// The control's service.
        service: ServiceName,
        /// The group to tear down.
        group: GroupName,
    },
}

/// The leader's in-memory state for one open rollout.
#[derive(Debug)]
struct TrackedRollout {
    /// Ticks remaining in the current interval.
    ticks_left: u32,
    /// Intervals since a checkpoint was last proposed.
    unsaved_intervals: u32,
    analyzer: Analyzer,
    /// Turns the replicas' running totals into per-interval traffic.
    cursor: Cursor,
    /// Why the last teardown was rejected.
    teardown_rejection: Option<Finding>,
}

impl Controller {
    /// Creates a controller for `term`. The leader must have applied all entries from earlier
    /// terms.
    pub fn new(term: u64) -> Self {
        let rollouts = BTreeMap::new();
        Self { term, rollouts }
    }

    /// Returns the Raft term that this controller was created for.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Advances by one [`TICK`], and returns the services to poll for [`Self::analyze`].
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

        // A service is listed twice if a new rollout started while the previous rollout is still
        // being monitored. Polling the service twice would double-count its traffic.
        services.sort_unstable();
        services.dedup();
        services
    }

    /// Sets the services whose polling callers still use an older route.
    ///
    /// A step's timer doesn't start until those callers catch up.
    pub fn await_callers(&mut self, registry: &Registry, services: &[ServiceName]) {
        for (id, tracked) in &mut self.rollouts {
            tracked.analyzer.awaits_callers = registry.rollouts().get(*id).is_some_and(|rollout| {
                rollout
                    .canaries
                    .iter()
                    .any(|canary| services.contains(&canary.service))
            });
        }
    }

    /// Returns the instances to scrape on this tick. Call before [`Self::analyze`].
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

    /// Records a scrape result, which may arrive at any time. `at` is a monotonic time.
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

    /// Returns the queries that are due to run. `queries` holds this replica's definitions.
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

    /// Records a query result, which may arrive at any time. See [`Analyzer::add_query_result`].
    pub fn add_query_result(
        &mut self,
        target: &QueryTarget,
        result: Result<[Option<f64>; 2], String>,
    ) {
        if let Some(tracked) = self.rollouts.get_mut(&target.rollout) {
            tracked.analyzer.add_query_result(target, result);
        }
    }

    /// Analyzes every rollout whose interval has elapsed, and returns the resulting decisions.
    ///
    /// `registry` must be the same snapshot that was passed to [`Self::tick`].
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
            let outline_before = analyzer.outline();
            if !rollout.is_under_analysis() {
                analyzer.record(registry, rollout, &[], now);
            } else if let Some(period) = tracked.cursor.advance(poll, services) {
                let dependencies = rollout.canaries.iter().filter_map(|canary| {
                    let errors = poll.recent_errors(canary.service.as_str());
                    let cause = failed_requests.cause_of(&canary.service, errors, alarms)?;
                    // A dependency in the same rollout isn't an external cause, so don't wait for
                    // it to recover.
                    if rollout.canary(&cause.service).is_some() {
                        return None;
                    }

                    let since = alarms.get(&cause.service)?.since;
                    let change = RecentChange::find(registry, &cause.service, since, now);
                    Some(Dependency { cause, change })
                });
                // A dependency that changed recently is the likeliest cause.
                let likeliest_cause =
                    dependencies.max_by_key(|dependency| dependency.change.is_some());
                analyzer.set_dependency(likeliest_cause);
                analyzer.record(registry, rollout, &period.services, now);
            }

            let (mut next_move, mut finding) = analyzer.decide(registry, rollout);
            if next_move == Move::Stay && analyzer.is_teardown_due(rollout) {
                (next_move, finding) = plan_teardowns(registry, rollout, &mut decisions);
            }

            tracked.unsaved_intervals += 1;
            // Alarms and service lists use the stored checkpoint, and must agree with the leader.
            let has_unsaved_changes = rollout.is_under_analysis()
                && (analyzer.needs_checkpoint() || analyzer.outline() != outline_before);
            let is_checkpoint_due =
                has_unsaved_changes || tracked.unsaved_intervals >= INTERVALS_PER_MINUTE;
            if should_propose_now(rollout, next_move, &finding) || is_checkpoint_due {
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

    /// Takes the traffic that [`Self::analyze`] derived from instance metrics, for display.
    pub fn take_scraped(&mut self) -> Vec<(ServiceName, GroupName, Load)> {
        self.rollouts
            .values_mut()
            .flat_map(|tracked| tracked.analyzer.take_scraped())
            .collect()
    }

    /// Records why a teardown was rejected, for display. The teardown is retried every interval.
    pub fn record_teardown_rejection(&mut self, id: Revision, reason: &str) {
        if let Some(tracked) = self.rollouts.get_mut(&id) {
            tracked.teardown_rejection = Some(Finding::new(Cause::None, reason));
        }
    }

    /// Returns the reason for a rollout's latest decision.
    pub fn reason(&self, id: Revision) -> Option<&Reason> {
        Some(self.rollouts.get(&id)?.analyzer.reason())
    }

    /// Returns a rollout's current checkpoint.
    pub fn checkpoint(&self, id: Revision) -> Option<RolloutCheckpoint> {
        self.rollouts.get(&id).map(TrackedRollout::checkpoint)
    }
}

impl TrackedRollout {
    fn new(rollout: &Rollout, history: &History) -> Self {
        Self {
            ticks_left: ticks_until_first_poll(rollout),
            unsaved_intervals: 0,
            analyzer: Analyzer::new(rollout, history),
            cursor: Cursor::default(),
            teardown_rejection: None,
        }
    }

    fn tick(&mut self, rollout: &Rollout) {
        if self.analyzer.sync_step(rollout) {
            // Start the first interval only after the new weights are committed, so that the step
            // is never shorter than planned.
            self.cursor = Cursor::default();
            self.teardown_rejection = None;
            self.ticks_left = ticks_until_first_poll(rollout);
        }
        self.ticks_left = self.ticks_left.saturating_sub(1);
    }

    fn checkpoint(&self) -> RolloutCheckpoint {
        let mut checkpoint = self.analyzer.checkpoint();
        let progress = checkpoint.progress.get_or_insert_default();
        if progress.waits_for.is_none() {
            progress.waits_for = self.teardown_rejection.clone().map(finding_to_wire);
        }
        checkpoint
    }
}

/// Returns the number of ticks until a step's first poll.
///
/// A rollout under analysis polls immediately, to record the starting totals for its first
/// interval.
fn ticks_until_first_poll(rollout: &Rollout) -> u32 {
    if rollout.is_under_analysis() {
        0
    } else {
        interval_seconds(&rollout.plan) + 1
    }
}

/// Returns whether to propose a move immediately rather than with the next periodic checkpoint.
fn should_propose_now(rollout: &Rollout, next_move: Move, finding: &Finding) -> bool {
    match next_move {
        Move::Stay => false,
        Move::Hold => {
            !matches!(rollout.state(), State::Held | State::Completed)
                || rollout.finding.cause != finding.cause
        }
        _ => true,
    }
}

/// Adds a teardown to `decisions` for each remaining control, skipping controls that may be running
/// a new build.
///
/// When there is nothing left to tear down, returns `Move::EndTeardown` and a warning that lists
/// any skipped controls.
fn plan_teardowns(
    registry: &Registry,
    rollout: &Rollout,
    decisions: &mut Vec<Decision>,
) -> (Move, Finding) {
    let decisions_before = decisions.len();
    let mut skipped_controls = Vec::new();
    for canary in &rollout.canaries {
        let Some(service) = registry.service(&canary.service) else {
            continue;
        };

        // Ignore groups created after the rollout started. Such a group is a different release,
        // even if it reuses a control's name.
        let controls = canary
            .controls
            .iter()
            .filter_map(|name| service.group(name));
        for group in controls.filter(|group| !group.retiring && group.created < rollout.id) {
            if service.has_process_since(&group.name, rollout.route_revision) {
                skipped_controls.push(format!("{} {}", canary.service, group.name));
            } else {
                decisions.push(Decision::TearDown {
                    id: rollout.id,
                    service: canary.service.clone(),
                    group: group.name.clone(),
                });
            }
        }
    }

    if decisions.len() > decisions_before {
        return (Move::Stay, Finding::default());
    }
    if skipped_controls.is_empty() {
        return (Move::EndTeardown, Finding::default());
    }
    let warning = format!(
        "teardown SKIPPED {}: an instance started after the switch and may be running a new build",
        skipped_controls.join(", ")
    );
    (Move::EndTeardown, Finding::new(Cause::None, warning))
}
