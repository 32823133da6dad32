//! Judges one rollout: takes its intervals, and turns the answers of all checks into the next move.

use std::time::Duration;

use trimtab_load::history::History;
use trimtab_load::scrape::Scrape;
use trimtab_load::scrape::error::ScrapeError;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_proto::v1::CheckAnswer;
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Cause, Finding, IfHeld, Move, Rollout, State};
use trimtab_registry::state::Registry;

use crate::analysis::{Analysis, Moment};
use crate::check::{Answer, Assessment};
use crate::checkpoint::{finding_from_wire, finding_to_wire, stored_checkpoint};
use crate::checks::SERVICE;
use crate::metrics::ScrapeTarget;
use crate::step::{self, LONG_WINDOW, MINUTE, Step};

/// The evidence at which a release is bad. Its inverse bounds the probability of a false rollback.
const EVIDENCE_THRESHOLD: f64 = 100.0;

/// How long a rollout can step back after it has shipped.
const STEP_BACK_SECONDS: u32 = 3_600;

/// The leader's analysis of one rollout. It only proposes moves: it follows the steps that the
/// registry has made.
#[derive(Debug)]
pub struct Judge {
    /// In the order of the rollout's canaries.
    services: Vec<Analysis>,
    /// Without `services` and `intervals`. Its rejection stays until the step ends, also if the
    /// evidence falls again.
    state: RolloutCheckpoint,
    /// Whether Eureka callers still use an older route. Calls are judged meanwhile, but the time of
    /// a step does not begin.
    pub(crate) awaits_callers: bool,
}

/// What the rollout should do.
enum Progress {
    /// The time of the step is not over.
    Running,
    Waits(Finding),
    Held(Finding),
    Passed,
    Moves(Move, Finding),
}

impl Judge {
    /// Continues from the checkpoint of a rollout. `history` has the calls before its start.
    pub fn new(rollout: &Rollout, history: &History) -> Self {
        let mut state = stored_checkpoint(rollout);
        let mut stored = std::mem::take(&mut state.services).into_iter();
        let services = rollout.canaries.iter().map(|canary| {
            let before = history.minutes(
                canary.service.as_str(),
                &canary.controls,
                rollout.started_at_ms,
            );
            Analysis::new(&rollout.plan, stored.next().unwrap_or_default(), &before)
        });
        let mut judge = Self {
            services: services.collect(),
            state,
            awaits_callers: false,
        };
        judge.follow(rollout);
        judge
    }

    /// Begins the current step of the rollout, if it is a new one. Returns whether it is.
    pub fn follow(&mut self, rollout: &Rollout) -> bool {
        let Some(index) = rollout
            .position()
            .filter(|index| self.state.step != Some(*index))
        else {
            return false;
        };
        self.state = RolloutCheckpoint {
            step: Some(index),
            highest_step: self.state.highest_step.max(index),
            evidence_percent: self.state.evidence_percent,
            ..RolloutCheckpoint::default()
        };
        let step = Step::of(&rollout.plan, index);
        self.services
            .iter_mut()
            .for_each(|service| service.begin_step(&step));
        true
    }

    /// Adds one interval: the calls to each service, in the order of the canaries. `now_ms` is the
    /// wall clock.
    pub fn add(
        &mut self,
        registry: &Registry,
        rollout: &Rollout,
        loads: &[ServiceLoad],
        now_ms: u64,
    ) {
        self.state.elapsed_intervals = self
            .state
            .elapsed_intervals
            .saturating_add(self.has_begun().into());
        let moment = self.step(rollout).map(|step| Moment {
            registry,
            rollout,
            step,
            elapsed: self.state.elapsed_intervals,
            has_shipped: self.state.highest_step as usize == rollout.plan.steps.len(),
            now_ms,
        });
        for ((service, canary), load) in self.services.iter_mut().zip(&rollout.canaries).zip(loads)
        {
            let group = registry
                .service(&canary.service)
                .and_then(|found| found.group(&canary.group));
            service.gone_intervals = match group {
                Some(group) if group.retiring => u32::MAX,
                Some(group) if group.instances > 0 => 0,
                _ => service.gone_intervals.saturating_add(1),
            };
            if let Some(moment) = &moment {
                service.add(moment, canary, load);
            }
        }
        self.weigh_evidence();
    }

    /// The instances to scrape. Call it once for each interval.
    pub fn scrape_targets(&mut self, registry: &Registry, rollout: &Rollout) -> Vec<ScrapeTarget> {
        let services = self
            .services
            .iter_mut()
            .zip(&rollout.canaries)
            .enumerate()
            .filter(|_| self.state.step.is_some());
        let targets = services.filter_map(|(index, (analysis, canary))| {
            Some(
                analysis
                    .metrics
                    .targets(registry.service(&canary.service)?, rollout, index),
            )
        });
        targets.flatten().collect()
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

    /// Decides on the next move. Call it once for each interval.
    pub fn decide(&mut self, registry: &Registry, rollout: &Rollout) -> (Move, Finding) {
        let progress = if !rollout.is_live() {
            self.after_shipping(registry, rollout)
        } else if let (Answer::Returns, finding) = self.answer() {
            // Before a rollback, which would give all calls to the worse release.
            undo_step_back(registry, rollout, finding)
        } else if let Some(rejection) = self.rejection(rollout) {
            roll_back(registry, rollout, rejection)
        } else if self.state.step.is_some() && self.assessments().next().is_none() {
            return (Move::Stay, Finding::default());
        } else {
            self.progress(registry, rollout)
        };
        self.state.waits_for = match &progress {
            Progress::Waits(finding) | Progress::Held(finding) => Some(finding_to_wire(finding)),
            _ => None,
        };
        match (progress, rollout.state) {
            (Progress::Moves(to, finding), _) => (to, finding),
            (_, State::Paused) => (Move::Stay, Finding::default()),
            (Progress::Passed, _) => self.pass(rollout),
            (Progress::Held(finding), _) | (Progress::Waits(finding), State::Held) => {
                (Move::Hold, finding)
            }
            // A new leader cannot know yet whether the cause has ended.
            (_, State::Held) if self.has_full_windows(rollout) => {
                self.state.waited_intervals = 0;
                (Move::Continue, Finding::default())
            }
            _ => (Move::Stay, Finding::default()),
        }
    }

    /// The state from which another leader can continue.
    pub fn checkpoint(&self) -> RolloutCheckpoint {
        RolloutCheckpoint {
            intervals: self.intervals(),
            services: self.services.iter().map(Analysis::checkpoint).collect(),
            ..self.state.clone()
        }
    }

    /// Whether the last interval had evidence that a new leader must not lose.
    pub(crate) fn must_store(&self) -> bool {
        self.assessments().any(|assessment| assessment.must_store)
            || self
                .services
                .iter()
                .any(|service| service.has_bypass_changed)
    }

    /// Whether the controls of a rollout that is done should be torn down now.
    pub(crate) fn is_teardown_due(&self, rollout: &Rollout) -> bool {
        let seconds = rollout.plan.teardown_after_seconds.unwrap_or_default();
        rollout.awaits_teardown
            && self.state.waits_for.is_none()
            && self.state.elapsed_intervals >= step::intervals_of(&rollout.plan, seconds)
    }

    fn has_begun(&self) -> bool {
        self.state.elapsed_intervals > 0 || !self.awaits_callers
    }

    fn step(&self, rollout: &Rollout) -> Option<Step> {
        self.state.step.map(|index| Step::of(&rollout.plan, index))
    }

    fn intervals(&self) -> u32 {
        self.services
            .iter()
            .map(|service| service.clock.counted)
            .min()
            .unwrap_or(0)
    }

    fn assessments(&self) -> impl DoubleEndedIterator<Item = &Assessment> {
        self.services
            .iter()
            .flat_map(|service| &service.assessments)
    }

    /// The answer that decides. Of equal ones, it is the first in the list of checks.
    fn answer(&self) -> (Answer, Finding) {
        let decisive = self
            .assessments()
            .rev()
            .max_by_key(|assessment| assessment.answer);
        let answer = |assessment: &Assessment| {
            (
                assessment.answer,
                Finding::new(Cause::Analysis, &assessment.message),
            )
        };
        decisive.map(answer).unwrap_or_default()
    }

    /// The mean of e-values is an e-value. So more services do not cause more false rollbacks.
    fn weigh_evidence(&mut self) {
        let evidence = self
            .assessments()
            .map(|assessment| assessment.evidence)
            .sum::<f64>()
            / self.services.len() as f64;
        self.state.evidence_percent =
            (evidence.log(EVIDENCE_THRESHOLD).clamp(0.0, 1.0) * 100.0) as u32;
        let checks = self
            .services
            .iter_mut()
            .flat_map(|service| service.assessments.iter().zip(&mut service.verdict.checks));
        let strongest = checks.max_by(|(a, _), (b, _)| a.evidence.total_cmp(&b.evidence));
        if let Some((assessment, result)) = strongest.filter(|_| evidence >= EVIDENCE_THRESHOLD) {
            let finding = finding_to_wire(&Finding::new(Cause::Analysis, &assessment.rejection));
            result.set_answer(CheckAnswer::Rejects);
            result
                .message
                .clone_from(&self.state.rejection.get_or_insert(finding).message);
        }
    }

    fn rejection(&self, rollout: &Rollout) -> Option<Finding> {
        let stored = self.state.rejection.clone().map(finding_from_wire);
        stored.or_else(|| self.lost_canary(rollout))
    }

    fn lost_canary(&self, rollout: &Rollout) -> Option<Finding> {
        let mut services = self.services.iter().zip(&rollout.canaries);
        services
            .find(|(service, _)| service.gone_intervals > MINUTE)
            .map(|(_, canary)| {
                let last = canary.restarts.iter().rfind(|restart| restart.is_of_canary);
                let code = last
                    .and_then(|restart| restart.exit.code)
                    .map(|code| format!(". The last exit code was {code}"));
                let message = format!(
                    "{} {} has lost all its instances{}",
                    canary.service,
                    canary.group,
                    code.unwrap_or_default()
                );
                Finding::new(Cause::CanaryGone, message)
            })
    }

    fn progress(&mut self, registry: &Registry, rollout: &Rollout) -> Progress {
        let needed = self.step(rollout).map_or(0, |step| step.intervals);
        let is_late = self.state.elapsed_intervals >= needed;
        let is_paused = rollout.state == State::Paused;
        let is_silent = self.services.iter().any(|service| service.clock.silent > 0);
        let mut progress = match self.answer() {
            (Answer::StepsBack, finding) if !is_paused => step_back(registry, rollout, finding),
            (Answer::StepsBack | Answer::Holds, finding) => Progress::Held(finding),
            (Answer::Observes, finding) if !is_silent => return Progress::Waits(finding),
            (Answer::Waits | Answer::Observes, finding) => Progress::Waits(finding),
            (Answer::NeedsCalls, finding) if is_late => Progress::Waits(finding),
            _ if !self.has_begun() => Progress::Waits(Finding::new(
                Cause::Analysis,
                "Eureka callers do not use the new weights yet",
            )),
            _ if self.intervals() < needed || !self.has_full_windows(rollout) => Progress::Running,
            _ => registry
                .check_next_step(rollout)
                .map_or_else(Progress::Waits, |()| Progress::Passed),
        };
        if is_paused {
            return progress;
        }
        if is_late && let Progress::Waits(finding) = &progress {
            self.state.waited_intervals = self.state.waited_intervals.saturating_add(1);
            if self.state.waited_intervals > step::patience(&rollout.plan) {
                progress = Progress::Held(finding.clone());
            }
        }
        match progress {
            Progress::Held(finding) if rollout.plan.if_held == IfHeld::RollBack => {
                roll_back(registry, rollout, finding)
            }
            progress => progress,
        }
    }

    fn after_shipping(&self, registry: &Registry, rollout: &Rollout) -> Progress {
        let is_over =
            self.state.elapsed_intervals >= step::intervals_of(&rollout.plan, STEP_BACK_SECONDS);
        // The check is ignored or overruled, or does not know the usual figures.
        let cannot_judge = self.services.iter().all(|service| {
            let mut checks = service.verdict.checks.iter();
            checks.any(|check| check.name == SERVICE && check.answer() == CheckAnswer::NotJudged)
        });
        let (answer, finding) = match self.lost_canary(rollout) {
            Some(finding) => (Answer::Holds, finding),
            None => self.answer(),
        };
        match answer {
            _ if !rollout.can_step_back => Progress::Running,
            _ if is_over || cannot_judge || !registry.keeps_controls(rollout) => {
                let doubt = (is_over && answer >= Answer::Waits).then_some(finding);
                Progress::Moves(Move::Finalize, doubt.unwrap_or_default())
            }
            Answer::StepsBack | Answer::Waits => step_back(registry, rollout, finding),
            Answer::Holds => Progress::Held(finding),
            Answer::Observes => Progress::Waits(finding),
            _ => Progress::Running,
        }
    }

    /// Whether this leader has seen the last minutes of the step, or all of a shorter step.
    fn has_full_windows(&self, rollout: &Rollout) -> bool {
        self.step(rollout).is_none_or(|step| {
            let window = step
                .latency_limit
                .map_or(MINUTE, |_| LONG_WINDOW)
                .min(step.intervals);
            self.services
                .iter()
                .all(|service| service.own_intervals >= window)
        })
    }

    /// The move after a step that has passed: a planned pause, or the next step.
    fn pass(&mut self, rollout: &Rollout) -> (Move, Finding) {
        let Some(step) = self.step(rollout) else {
            return (Move::Advance, Finding::default());
        };
        for service in self.services.iter_mut().filter(|_| step.needs_proof) {
            service.bake = Some(service.verdict.clone());
        }
        // After a step back, the steps that have had their pause do not pause again.
        let (plan, is_new) = (&rollout.plan, step.index == self.state.highest_step);
        let passed = format!("the step at {}% has passed", percent(step.share));
        if is_new && plan.pause_for_checks && rollout.resumed_from == Cause::None {
            let message = format!("{passed}, and waits for the check of the deploy job");
            return (Move::Pause, Finding::new(Cause::Check, message));
        }
        if is_new && plan.pause_at.contains(&step.share) && rollout.resumed_from != Cause::PauseAt {
            let message = format!("{passed}, and --pause-at names it");
            return (Move::Pause, Finding::new(Cause::PauseAt, message));
        }
        let message = rollout.is_at_last_step().then(|| self.verdict());
        (
            Move::Advance,
            Finding::new(Cause::None, message.unwrap_or_default()),
        )
    }

    /// Names the checks that some service has not passed in the bake.
    fn verdict(&self) -> String {
        let mut not_judged = Vec::new();
        for service in &self.services {
            let Some(bake) = &service.bake else {
                return "an operator ended the bake early, so there is no verdict".to_owned();
            };
            for check in bake
                .checks
                .iter()
                .filter(|check| check.answer() != CheckAnswer::Passed)
            {
                if !not_judged.contains(&check.name) {
                    not_judged.push(check.name.clone());
                }
            }
        }
        match not_judged.join(", ").as_str() {
            "" => "all checks passed".to_owned(),
            names => format!("NOT judged: {names}. No check failed"),
        }
    }
}

fn roll_back(registry: &Registry, rollout: &Rollout, finding: Finding) -> Progress {
    match registry.check_roll_back(rollout) {
        _ if rollout.plan.report_only => {
            held(finding, "It is not rolled back, because of --report-only")
        }
        Err(rejection) => held(
            finding,
            &format!("It is rolled back as soon as that is possible: {rejection}"),
        ),
        Ok(()) => Progress::Moves(Move::RollBack, finding),
    }
}

fn step_back(registry: &Registry, rollout: &Rollout, finding: Finding) -> Progress {
    match registry.check_step_back(rollout) {
        _ if rollout.plan.report_only => {
            held(finding, "It does not step back, because of --report-only")
        }
        Err(rejection) => held(finding, &format!("It cannot step back: {rejection}")),
        Ok(_) => Progress::Moves(Move::StepBack, finding),
    }
}

/// With several services, this could ship the failing canary of another one.
fn undo_step_back(registry: &Registry, rollout: &Rollout, mut finding: Finding) -> Progress {
    let may_move = rollout.state != State::Paused && registry.check_next_step(rollout).is_ok();
    if !may_move || rollout.canaries.len() > 1 {
        return held(finding, "`trimtab rollout promote` returns to 100%");
    }
    finding.message +=
        ". So the rollout has returned to 100%. It judges no more, and tears nothing down";
    Progress::Moves(Move::Advance, finding)
}

fn held(finding: Finding, obstacle: &str) -> Progress {
    Progress::Held(Finding::new(
        finding.cause,
        format!("{}. {obstacle}", finding.message),
    ))
}
