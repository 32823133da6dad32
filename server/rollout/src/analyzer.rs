//! Drives canary analysis for one rollout.
//!
//! The analyzer feeds each interval to the per-service analyses, and turns the decision table's
//! action into a move for the registry. What only applies in some phases is in a submodule:
//!
//! - `climbing`: when a step is complete or overdue, and what follows it.
//! - `incidents`: what a rollout remembers while it steps back and returns.
//! - `monitoring`: when a completed rollout ends.

mod climbing;
mod decision;
mod incidents;
mod monitoring;
mod sources;

use trimtab_load::history::History;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::internal::v1::{Diagnosis, Incidents, RolloutCheckpoint, StepProgress};
use trimtab_proto::v1::RolloutCause;
use trimtab_registry::rollout::{IfNoData, Rollout};
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use self::incidents::DependencyWatch;
use crate::analysis::{Analysis, Snapshot};
use crate::assessment::Classification;
use crate::checkpoint::{is_for_current_step, stored_checkpoint};
use crate::reason::Reason;
use crate::step::Step;

/// The leader's analysis of one rollout.
///
/// The analyzer only proposes moves. It stays on the current step until the registry has applied a
/// move.
#[derive(Debug)]
pub struct Analyzer {
    rollout_id: u64,
    /// Per-service analyses, in the same order as the rollout's canaries.
    services: Vec<Analysis>,
    /// Its `counted_intervals` is only filled in by `checkpoint`, from the services' clocks.
    progress: StepProgress,
    incidents: Incidents,
    highest_step: u32,
    sent_warnings: Vec<RolloutCause>,
    diagnosis: Diagnosis,
    /// Whether polling callers still use an older route. Traffic is analyzed in the meantime, but
    /// the step's timer doesn't start.
    pub(crate) awaits_callers: bool,
    dependency: DependencyWatch,
    reason: Reason,
}

/// The part of a checkpoint that determines a deploy's condition and advice.
#[derive(Debug, PartialEq)]
pub(crate) struct Outline {
    diagnosis: Diagnosis,
    waits_for: Option<RolloutCause>,
    has_control_failure: bool,
}

impl Analyzer {
    /// Resumes analysis from the rollout's checkpoint, using `history` for the baseline.
    pub fn new(rollout: &Rollout, history: &History) -> Self {
        let stored = stored_checkpoint(rollout);
        let sent_warnings = stored.sent_warnings().collect();
        let diagnosis = stored.diagnosis();
        let mut service_checkpoints = stored.services.into_iter();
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
            rollout_id: rollout.id.0,
            services: services.collect(),
            progress: stored.progress.unwrap_or_default(),
            incidents: stored.incidents.unwrap_or_default(),
            highest_step: stored.highest_step,
            sent_warnings,
            diagnosis,
            awaits_callers: false,
            dependency: DependencyWatch::default(),
            reason: Reason::default(),
        };
        analyzer.sync_step(rollout);
        analyzer
    }

    /// Catches up with the rollout's current step, and returns whether the step changed.
    pub fn sync_step(&mut self, rollout: &Rollout) -> bool {
        let has_changed = rollout.step().is_some() && !is_for_current_step(&self.progress, rollout);
        if has_changed {
            self.start_step(rollout);
        }
        has_changed
    }

    /// Starts the rollout's current step from the beginning.
    fn start_step(&mut self, rollout: &Rollout) {
        let Some(index) = rollout.step() else {
            return;
        };

        self.progress = StepProgress {
            step: Some(index),
            resumed_intervals: self.resumable_intervals(rollout),
            started_at_ms: rollout.step_started_at.as_millis(),
            ..StepProgress::default()
        };
        self.highest_step = self.highest_step.max(index);
        if rollout.phase.detour().is_some() {
            self.incidents.healthy_intervals = 0;
        } else {
            self.incidents.blip = None;
        }

        let step = Step::new(&rollout.plan, index);
        for service in &mut self.services {
            service.start_step(rollout, &step);
        }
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
            .progress
            .elapsed_intervals
            .saturating_add(self.has_started().into());
        self.progress.elapsed_intervals = elapsed;

        let snapshot = Snapshot {
            registry,
            rollout,
            step: self.step(rollout),
            elapsed,
            now,
        };
        for ((service, canary), load) in self.services.iter_mut().zip(&rollout.canaries).zip(loads)
        {
            service.record(&snapshot, canary, load);
        }

        self.time_worse_means(rollout);
        self.update_incidents(rollout);
    }

    /// Counts the intervals in which an average, such as latency, has been worse.
    fn time_worse_means(&mut self, rollout: &Rollout) {
        // A query can show a regression even when callers report no traffic. With
        // `--if-no-data hold`, those intervals don't count toward a rollback.
        let is_missing_traffic = self.is_idle() && rollout.plan.if_no_data == IfNoData::Hold;

        if self.any_signal_is(&[
            Classification::WorseMean,
            Classification::SustainedWorseMean,
        ]) {
            self.progress.worse_intervals += u32::from(!is_missing_traffic);
        } else if !self.any_signal_is(&[Classification::Inconclusive]) {
            self.progress.worse_intervals = 0;
        }
    }

    /// Returns a checkpoint from which another leader can resume.
    pub fn checkpoint(&self) -> RolloutCheckpoint {
        let progress = StepProgress {
            counted_intervals: self.progress.resumed_intervals + self.counted_intervals(),
            ..self.progress.clone()
        };
        RolloutCheckpoint {
            rollout_id: self.rollout_id,
            progress: Some(progress),
            incidents: Some(self.incidents.clone()),
            highest_step: self.highest_step,
            sent_warnings: self.sent_warnings.iter().copied().map(i32::from).collect(),
            services: self.services.iter().map(Analysis::checkpoint).collect(),
            diagnosis: self.diagnosis.into(),
        }
    }

    /// Returns whether the last interval changed state that must survive a leader change.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.services.iter().any(|service| service.needs_checkpoint)
    }

    /// Returns what a deploy's status depends on, apart from its figures.
    pub(crate) fn outline(&self) -> Outline {
        let progress = &self.progress;
        Outline {
            diagnosis: self.diagnosis,
            waits_for: progress.waits_for.as_ref().map(|finding| finding.cause()),
            has_control_failure: self.incidents.control_failure.is_some(),
        }
    }

    pub(crate) fn has_baseline(&self) -> bool {
        self.services.iter().all(Analysis::has_baseline)
    }

    fn any_signal_is(&self, wanted: &[Classification]) -> bool {
        self.classifications()
            .any(|classification| wanted.contains(&classification))
    }

    /// Returns the latest classification of every signal, across all services.
    fn classifications(&self) -> impl Iterator<Item = Classification> {
        self.services
            .iter()
            .flat_map(|service| &service.findings)
            .flat_map(|findings| &findings.signals)
            .map(|(classification, _)| *classification)
    }

    /// Returns whether a service had too little traffic in the last interval for it to count.
    fn is_idle(&self) -> bool {
        self.services
            .iter()
            .any(|service| service.clock().idle_intervals > 0)
    }

    /// Returns whether the step's timer has started, which happens once all polling callers have
    /// picked up the new weights.
    fn has_started(&self) -> bool {
        self.progress.elapsed_intervals > 0 || !self.awaits_callers
    }

    /// Returns the intervals with traffic since the step last started.
    fn counted_intervals(&self) -> u32 {
        self.services
            .iter()
            .map(|service| service.clock().counted_intervals)
            .min()
            .unwrap_or(0)
    }
}
