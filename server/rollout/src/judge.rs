//! Judges one rollout: takes its intervals, and decides on the next move.

mod service;
mod sources;

use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{
    Cause, Finding, IfNoData, IfSlower, Move, Plan, Rollout, SAFE_SHARE_MAX, State,
};
use trimtab_registry::state::Registry;

use crate::analysis::{Analysis, Wait, latency};
use crate::checkpoint::{finding_from_wire, finding_to_wire, stored_checkpoint};
use crate::judge::service::ServiceJudge;
use crate::sample::{Failures, Sample};
use crate::step::{self, MINUTE, Step};

/// The leader's analysis of one rollout. It only proposes moves: it follows the steps that the
/// registry has made.
#[derive(Debug)]
pub struct Judge {
    plan: Plan,
    services: Vec<ServiceJudge>,
    step: Option<u32>,
    /// The judged intervals of this step, including those of earlier leaders.
    intervals: u32,
    /// The intervals of this step that are in the windows.
    own_intervals: u32,
    waits_for: Option<Finding>,
    /// Kept until the step ends, also if the evidence falls again.
    rejection: Option<Finding>,
    verdict: String,
}

/// The state of the current step.
enum Progress {
    /// Its time is not over.
    Running,
    Waits(Finding),
    Held(Finding),
    Passed,
}

impl Judge {
    /// Continues from the checkpoint of a rollout.
    pub fn new(rollout: &Rollout) -> Self {
        let checkpoint = stored_checkpoint(rollout);
        let services = rollout.canaries.iter().enumerate().map(|(index, canary)| {
            let analysis = checkpoint.services.get(index).map(Analysis::restore);
            ServiceJudge::new(canary.clone(), analysis.unwrap_or_default())
        });
        let mut judge = Self {
            plan: rollout.plan.clone(),
            services: services.collect(),
            step: checkpoint.step,
            intervals: checkpoint.intervals,
            own_intervals: 0,
            waits_for: checkpoint.waits_for.map(finding_from_wire),
            rejection: checkpoint.rejection.map(finding_from_wire),
            verdict: checkpoint.verdict,
        };
        judge.follow(rollout);
        judge
    }

    /// Begins the current step of the rollout, if it is a new one. Returns whether it is.
    pub fn follow(&mut self, rollout: &Rollout) -> bool {
        if self.step == rollout.step {
            return false;
        }
        self.step = rollout.step;
        (self.intervals, self.own_intervals) = (0, 0);
        (self.waits_for, self.rejection) = (None, None);
        self.services.iter_mut().for_each(ServiceJudge::begin_step);
        true
    }

    /// Adds one interval: the samples of canary and control, in the order of the services.
    pub fn add(&mut self, samples: Vec<[Sample; 2]>) {
        for (service, mut samples) in self.services.iter_mut().zip(samples) {
            if self.plan.ignore_client_errors {
                samples[0].client_errors = Failures::default();
                samples[1].client_errors = Failures::default();
            }
            match self.step {
                Some(_) => service.add(samples),
                None => service.analysis.add_control(&samples[1]),
            }
        }
        self.intervals = self.intervals.saturating_add(1);
        self.own_intervals = self.own_intervals.saturating_add(1);
    }

    /// Decides on the next move of a live rollout.
    pub fn decide(&mut self, registry: &Registry, rollout: &Rollout) -> (Move, Finding) {
        if self.rejection.is_none() {
            self.rejection = self.bad_canary();
        }
        // Lost instances can return while the rollback is not possible.
        let rejection = self.rejection.clone();
        let progress = match rejection.or_else(|| self.lost_canary(registry)) {
            None => self.progress(registry, rollout),
            Some(rejection) => match self.obstacle(registry, rollout) {
                None => return (Move::RollBack, rejection),
                Some(obstacle) => {
                    let message = format!("{}. {obstacle}", rejection.message);
                    Progress::Held(Finding::new(rejection.cause, message))
                }
            },
        };
        self.waits_for = match &progress {
            Progress::Waits(finding) | Progress::Held(finding) => Some(finding.clone()),
            Progress::Running | Progress::Passed => None,
        };
        match (progress, rollout.state) {
            (_, State::Paused) => (Move::Stay, Finding::default()),
            (Progress::Passed, _) => self.pass(rollout),
            (Progress::Held(finding), _) => (Move::Hold, finding),
            // A new leader cannot know yet whether the cause has ended.
            (_, State::Held) if self.has_full_windows() => (Move::Continue, Finding::default()),
            _ => (Move::Stay, Finding::default()),
        }
    }

    /// The state from which another leader can continue.
    pub fn checkpoint(&self) -> RolloutCheckpoint {
        let limit = self.current_step().and_then(|step| step.latency_limit);
        let services = self.services.iter();
        let evidence = self.evidence(Analysis::failure_evidence);
        let evidence = evidence.max(self.evidence(Analysis::client_error_evidence));
        let evidence = evidence.log(Analysis::EVIDENCE_THRESHOLD).clamp(0.0, 1.0);
        RolloutCheckpoint {
            step: self.step,
            intervals: self.intervals,
            intervals_since_done: 0,
            evidence_percent: (evidence * 100.0) as u32,
            waits_for: self.waits_for.as_ref().map(finding_to_wire),
            rejection: self.rejection.as_ref().map(finding_to_wire),
            verdict: self.verdict.clone(),
            services: (services.map(|service| service.analysis.checkpoint(limit))).collect(),
        }
    }

    fn current_step(&self) -> Option<Step> {
        self.step.map(|index| Step::of(&self.plan, index))
    }

    // === whether the canaries are bad ===

    /// The mean of e-values is an e-value. So more services do not cause more false rollbacks.
    fn evidence(&self, of: fn(&Analysis) -> f64) -> f64 {
        let all = self.services.iter().map(|service| of(&service.analysis));
        all.sum::<f64>() / self.services.len().max(1) as f64
    }

    fn bad_canary(&self) -> Option<Finding> {
        let worst = |of: fn(&Analysis) -> f64| {
            let services = self.services.iter();
            let worst = services.max_by(|a, b| of(&a.analysis).total_cmp(&of(&b.analysis)));
            worst.filter(|_| self.evidence(of) >= Analysis::EVIDENCE_THRESHOLD)
        };
        (worst(Analysis::failure_evidence).map(ServiceJudge::failures))
            .or_else(|| worst(Analysis::client_error_evidence).map(ServiceJudge::client_errors))
            .or_else(|| self.too_slow())
    }

    fn too_slow(&self) -> Option<Finding> {
        let step = self.current_step()?;
        if self.plan.if_slower != IfSlower::RollBack || !self.is_time_over(&step) {
            return None;
        }
        let is_slower = |service: &&ServiceJudge| {
            let latency = service.analysis.latency(step.latency_limit);
            latency.over_limit().is_some()
        };
        let slower = self.services.iter().find(is_slower)?;
        Some(slower.explain(Wait::Slower, &step))
    }

    fn lost_canary(&self, registry: &Registry) -> Option<Finding> {
        self.services.iter().find_map(|judge| {
            let service = registry.service(&judge.canary.service);
            let what = match service.and_then(|service| service.group(&judge.canary.group)) {
                Some(group) if group.retiring => "is being torn down",
                Some(group) if group.instances > 0 => return None,
                _ => "has lost all its instances",
            };
            let message = format!("{} {what}", judge.name());
            Some(Finding::new(Cause::CanaryGone, message))
        })
    }

    /// Why bad canaries are not rolled back now.
    fn obstacle(&self, registry: &Registry, rollout: &Rollout) -> Option<String> {
        if self.plan.report_only {
            return Some("It is not rolled back, because of --report-only".to_owned());
        }
        let rejection = registry.check_roll_back(rollout).err()?;
        Some(format!(
            "It is rolled back as soon as that is possible: {rejection}"
        ))
    }

    // === whether the step has passed ===

    fn progress(&self, registry: &Registry, rollout: &Rollout) -> Progress {
        let step = self.current_step();
        let progress = step.map_or(Progress::Passed, |step| {
            self.analyze(registry, rollout, &step)
        });
        let progress = match progress {
            Progress::Passed => match registry.check_next_step(rollout) {
                Ok(()) => Progress::Passed,
                Err(finding) => Progress::Waits(finding),
            },
            progress => progress,
        };
        let held_after = step.map_or(step::patience(&self.plan), |step| step.held_after);
        match progress {
            Progress::Waits(finding) if self.intervals >= held_after => Progress::Held(finding),
            progress => progress,
        }
    }

    fn analyze(&self, registry: &Registry, rollout: &Rollout, step: &Step) -> Progress {
        let services = || self.services.iter();
        let mut warm = services().filter(|service| !self.is_warming_up(registry, service));
        if let Some(finding) = warm.find_map(|service| service.unreachable(step)) {
            return match self.own_intervals {
                ..MINUTE => Progress::Waits(finding),
                _ => Progress::Held(finding),
            };
        }
        if !self.is_time_over(step) {
            // Callers can eject a faulty instance before it has enough failures for an alarm. So
            // the rollout names it at once.
            let mut findings = services().flat_map(|service| {
                let waits = service.analysis.waits(step, self.intervals).into_iter();
                waits.map(move |wait| service.explain(wait, step))
            });
            let faulty = findings.find(|finding| finding.cause == Cause::InstanceFails);
            return faulty.map_or(Progress::Running, Progress::Waits);
        }
        let needs_calls = self.plan.if_no_data == IfNoData::Hold;
        let is_next_safe = self.plan.share(rollout.next_step()) <= SAFE_SHARE_MAX;
        let needs_data = needs_calls && (step.needs_proof || !is_next_safe);
        if let Some(idle) = services().find(|service| needs_data && service.is_idle()) {
            return Progress::Held(idle.no_data());
        }
        let finding = services().find_map(|service| {
            let applies = |wait: &Wait| match wait {
                Wait::Slower => self.plan.if_slower != IfSlower::Continue,
                Wait::TooFewCalls => needs_calls && !service.is_idle(),
                Wait::Failures | Wait::ClientErrors | Wait::AboveMargin => true,
            };
            let mut waits = service.analysis.waits(step, self.intervals).into_iter();
            let finding = waits.find(applies).map(|wait| service.explain(wait, step));
            finding.or_else(|| (needs_data && service.has_no_data()).then(|| service.no_data()))
        });
        finding.map_or(Progress::Passed, Progress::Waits)
    }

    /// With a warm-up in the policy, callers raise the share of a group slowly.
    fn is_warming_up(&self, registry: &Registry, judge: &ServiceJudge) -> bool {
        let service = registry.service(&judge.canary.service);
        let route = service.and_then(|service| service.route());
        let warm_up_ms = route.map_or(0, |route| route.policy.warm_up.as_millis());
        let warm_up = step::intervals_of(&self.plan, warm_up_ms.div_ceil(1_000) as u32);
        warm_up > 0 && self.intervals < warm_up + MINUTE
    }

    fn is_time_over(&self, step: &Step) -> bool {
        self.intervals >= step.intervals && self.has_full_windows()
    }

    /// Whether this leader has seen the last minutes of the step, or all of a shorter step.
    fn has_full_windows(&self) -> bool {
        self.current_step().is_none_or(|step| {
            let window = step.latency_limit.map_or(MINUTE, |_| latency::WINDOW);
            self.own_intervals >= window.min(step.intervals)
        })
    }

    /// The move after a step that has passed: a planned pause, or the next step.
    fn pass(&mut self, rollout: &Rollout) -> (Move, Finding) {
        let Some(step) = self.current_step() else {
            return (Move::Advance, Finding::default());
        };
        if step.needs_proof {
            let verdict = |service: &ServiceJudge| service.verdict(&step, self.intervals);
            let verdicts: Vec<String> = self.services.iter().map(verdict).collect();
            self.verdict = format!("bake at {}%: {}", percent(step.share), verdicts.join(". "));
        }
        let passed = format!("the step at {}% has passed", percent(step.share));
        if self.plan.pause_for_checks && rollout.resumed_from == Cause::None {
            let message = format!("{passed}, and waits for the check of the deploy job");
            return (Move::Pause, Finding::new(Cause::Check, message));
        }
        if self.plan.pause_at.contains(&step.share) && rollout.resumed_from != Cause::PauseAt {
            let message = format!("{passed}, and --pause-at names it");
            return (Move::Pause, Finding::new(Cause::PauseAt, message));
        }
        let message = match self.verdict.as_str() {
            _ if !rollout.is_at_last_step() => "",
            "" => "an operator ended the bake early, so there is no verdict",
            verdict => verdict,
        };
        (Move::Advance, Finding::new(Cause::None, message))
    }
}
