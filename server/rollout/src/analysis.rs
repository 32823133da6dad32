//! Runs all checks for one service of a rollout.

use std::time::Duration;

use prost::Message;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::summary::Summary;
use trimtab_proto::internal::v1::ServiceCheckpoint;
use trimtab_proto::v1::{CanaryAnalysis, CheckAnswer, CheckResult};
use trimtab_registry::name::GroupName;
use trimtab_registry::rollout::{Canary, IfNoData, Plan, Rollout};
use trimtab_registry::state::Registry;

use crate::check::{Answer, Assessment, Check, Context, Start, ready};
use crate::checks::CHECKS;
use crate::clock::Clock;
use crate::metrics::Metrics;
use crate::sample::Interval;
use crate::step::{Step, interval, interval_seconds};
use crate::sticky_users::StickyUsers;

/// The time in which callers connect to a canary that has become ready, and report their calls.
const CONNECTED_WITHIN: Duration = Duration::from_secs(6);

/// The checks of one service. All lists are in the order of [`CHECKS`].
#[derive(Debug)]
pub(crate) struct Analysis {
    checks: Vec<Box<dyn Check>>,
    /// Of the canary and of the control.
    sticky_users: [StickyUsers; 2],
    pub(crate) metrics: Metrics,
    /// The group that gets calls around the weights, and the figures.
    bypass: Option<(String, String)>,
    /// Whether that has begun or ended in the last interval.
    pub(crate) has_bypass_changed: bool,
    pub(crate) clock: Clock,
    /// The counted intervals of this step that are in the windows: those of this leader.
    pub(crate) own_intervals: u32,
    /// The intervals since the canary had an instance.
    pub(crate) gone_intervals: u32,
    /// The last time at which the canary had no ready instance.
    unready_at_ms: Option<u64>,
    /// Empty before this leader has judged an interval of the step.
    pub(crate) assessments: Vec<Assessment>,
    pub(crate) verdict: CanaryAnalysis,
    /// The verdict with which the bake has passed.
    pub(crate) bake: Option<CanaryAnalysis>,
}

/// The state of a rollout at the end of an interval.
pub(crate) struct Moment<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) rollout: &'a Rollout,
    pub(crate) step: Step,
    pub(crate) elapsed: u32,
    pub(crate) has_shipped: bool,
    pub(crate) now_ms: u64,
}

impl Analysis {
    /// Continues from a checkpoint, which may be empty. The windows of the last minutes start
    /// empty.
    pub(crate) fn new(plan: &Plan, checkpoint: ServiceCheckpoint, before: &[Summary]) -> Self {
        let checks = CHECKS.iter().map(|kind| {
            let state = checkpoint
                .checks
                .get(kind.name)
                .map_or(&[][..], |state| state);
            (kind.start)(&Start { state, before })
        });
        let stored = Clock::decode(&checkpoint.clock[..])
            .ok()
            .filter(|_| !checkpoint.clock.is_empty());
        Self {
            checks: checks.collect(),
            clock: stored.unwrap_or_else(|| Clock::new(before, interval_seconds(plan))),
            sticky_users: Default::default(),
            metrics: Metrics::default(),
            bypass: None,
            has_bypass_changed: false,
            own_intervals: 0,
            gone_intervals: 0,
            unready_at_ms: None,
            assessments: Vec::new(),
            verdict: checkpoint.analysis.unwrap_or_default(),
            bake: checkpoint.bake,
        }
    }

    pub(crate) fn checkpoint(&self) -> ServiceCheckpoint {
        let checks = CHECKS.iter().zip(&self.checks);
        let (bypassed_group, bypass) = self.bypass.clone().unwrap_or_default();
        ServiceCheckpoint {
            bypassed_group,
            bypass,
            checks: checks
                .map(|(kind, check)| (kind.name.to_owned(), check.state().into()))
                .collect(),
            clock: self.clock.encode_to_vec().into(),
            analysis: Some(self.verdict.clone()),
            bake: self.bake.clone(),
        }
    }

    pub(crate) fn begin_step(&mut self, step: &Step) {
        self.checks
            .iter_mut()
            .for_each(|check| check.begin_step(step));
        self.metrics.begin_step();
        (self.clock.counted, self.own_intervals) = (0, 0);
        self.assessments.clear();
        self.verdict = CanaryAnalysis {
            basis_points: step.share,
            ..CanaryAnalysis::default()
        };
        self.bake.take_if(|_| step.needs_proof);
    }

    /// Passes an interval to the checks, and collects their answers.
    pub(crate) fn add(&mut self, moment: &Moment<'_>, canary: &Canary, load: &ServiceLoad) {
        let mut interval = Interval::of(load, canary);
        self.metrics.fill(
            &mut interval,
            load,
            canary,
            &moment.step,
            moment.elapsed > 0,
        );
        let bypass = self
            .metrics
            .bypass(canary)
            .filter(|_| !moment.rollout.plan.allow_bypass);
        self.has_bypass_changed = bypass.is_some() != self.bypass.is_some();
        self.bypass = bypass;
        let context = self.count(moment, canary, &mut interval);
        let plan = context.plan;
        self.assessments.clear();
        self.verdict.checks.clear();
        for (kind, check) in CHECKS
            .iter()
            .zip(&mut self.checks)
            .filter(|(kind, _)| (kind.applies)(plan))
        {
            let mut assessment = Assessment::default();
            if moment.rollout.is_live() || kind.runs_after_shipping {
                if interval.calls() > 0 {
                    check.add(&context, &interval);
                }
                assessment = check.assess(&context);
                if kind
                    .reads_metrics
                    .is_some_and(|from| interval.source >= from)
                {
                    name_metrics(&mut assessment.message);
                    name_metrics(&mut assessment.rejection);
                }
            }
            if plan.ignores(kind.name) {
                let message = format!("the rollout was started with --ignore {}", kind.name);
                assessment = Assessment::new((Answer::NotJudged, message), assessment.figures);
            } else if assessment.answer == Answer::NeedsCalls
                && plan.if_no_data == IfNoData::Continue
                && moment.rollout.is_live()
            {
                assessment.answer = Answer::NotJudged;
            }
            assessment.evidence *= kind.weight;
            self.verdict.checks.push(result(kind.name, &mut assessment));
            self.assessments.push(assessment);
        }
    }

    /// Counts the time and the calls of an interval.
    fn count<'a>(
        &mut self,
        moment: &Moment<'a>,
        canary: &'a Canary,
        calls: &mut Interval<'_>,
    ) -> Context<'a> {
        let (rollout, plan) = (moment.rollout, &moment.rollout.plan);
        let service = moment.registry.service(&canary.service);
        let instances_of = |groups: &[GroupName]| -> Vec<_> {
            let all = service.into_iter().flat_map(|service| service.instances());
            all.filter(|instance| groups.contains(instance.group()))
                .map(|instance| &**instance)
                .collect()
        };
        let canary_instances = instances_of(std::slice::from_ref(&canary.group));
        let is_unready = ready(&canary_instances).next().is_none();
        self.unready_at_ms = is_unready.then_some(moment.now_ms).or(self.unready_at_ms);
        let restart = canary.restarts.iter().rfind(|restart| restart.is_of_canary);
        let first_calls = (moment.step.index == 0).then_some(rollout.step_started_at_ms);
        let within_ms = (CONNECTED_WITHIN + interval(plan)).as_millis() as u64;
        let mut starts = [
            self.unready_at_ms,
            restart.map(|restart| restart.exit.at_ms),
            first_calls,
        ]
        .into_iter()
        .flatten();
        let is_connecting = starts.any(|at_ms| moment.now_ms.abs_diff(at_ms) < within_ms);

        let mut counted = self.clock.add(calls.calls());
        let own = &mut calls.canary.load;
        if is_connecting {
            // These calls went to another release, so they are no failures, and no evidence.
            let has_missed_calls = std::mem::take(&mut own.unreachable) > 0 || is_unready;
            counted *= u32::from(own.calls > 0 || !has_missed_calls);
        }
        if plan.if_no_data == IfNoData::Continue || plan.ignores("calls") {
            counted = 1;
        }
        self.clock.counted = self
            .clock
            .counted
            .saturating_add(counted)
            .min(moment.elapsed);
        self.own_intervals = self.own_intervals.saturating_add(counted);
        let verdict = &mut self.verdict;
        verdict.canary_calls = verdict.canary_calls.saturating_add(own.calls);
        verdict.control_calls = verdict
            .control_calls
            .saturating_add(calls.control.load.calls);
        self.sticky_users[1].leave_out(&mut calls.control);
        Context {
            plan,
            source: calls.source,
            metrics: self.metrics.releases(&moment.step),
            left_out: self.sticky_users[0].leave_out(&mut calls.canary),
            step: moment.step,
            canary,
            canary_instances,
            control_instances: instances_of(&canary.controls),
            policy: service
                .and_then(|service| Some(service.route()?.policy))
                .unwrap_or_default(),
            clock: self.clock,
            elapsed: moment.elapsed,
            calls: [verdict.canary_calls, verdict.control_calls],
            is_connecting,
            has_shipped: moment.has_shipped,
            now_ms: moment.now_ms,
        }
    }
}

fn name_metrics(message: &mut String) {
    *message += if message.is_empty() {
        "from"
    } else {
        ". This is from"
    };
    *message += " the metrics of the instances";
}

fn result(name: &str, assessment: &mut Assessment) -> CheckResult {
    let answer = match assessment.answer {
        Answer::Passed => CheckAnswer::Passed,
        Answer::NotJudged => CheckAnswer::NotJudged,
        _ => CheckAnswer::Waits,
    };
    CheckResult {
        name: name.to_owned(),
        answer: answer.into(),
        message: assessment.message.clone(),
        figures: std::mem::take(&mut assessment.figures),
    }
}
