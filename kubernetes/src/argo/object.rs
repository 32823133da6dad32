//! The subset of Argo's Rollout resource that the sync controller reads. All fields are untrusted.

use std::time::Duration;

use clap::Parser;
use kube::core::{ApiResource, GroupVersionKind, Object};
use serde::Deserialize;
use serde_json::{Value, json};
use trimtab_admin::args::PlanArgs;
use trimtab_proto::duration::to_wire;
use trimtab_proto::v1::RolloutPlan;

use crate::apiserver::events::Event;

/// The annotation that enables canary analysis. Its value contains the plan flags.
pub(super) const ANNOTATION: &str = "trimtab/rollout";

/// How long old Pods are kept, by default, after all traffic has shifted to the new release.
pub(super) const TEARDOWN_AFTER: Duration = Duration::from_secs(10 * 60);

/// Maximum length of a plan error, in characters.
const SUMMARY_LENGTH_MAX: usize = 256;

pub(super) type ArgoRollout = Object<Spec, Status>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub(super) replicas: Option<i64>,
    pub(super) paused: bool,
    strategy: Value,
    rollback_window: Option<Value>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Status {
    #[serde(rename = "stableRS")]
    pub(super) stable_hash: String,
    #[serde(rename = "currentPodHash")]
    pub(super) new_hash: String,
    pub(super) abort: bool,
    current_step_index: i64,
    pause_conditions: Vec<PauseCondition>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PauseCondition {
    reason: String,
    start_time: String,
}

#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct Flags {
    #[command(flatten)]
    plan: PlanArgs,
}

pub(super) fn resource() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("argoproj.io", "v1alpha1", "Rollout"))
}

impl Status {
    /// Returns when Argo paused for canary analysis, if it's currently waiting for a verdict.
    pub(super) fn paused_since(&self) -> Option<&str> {
        let pause = self
            .pause_conditions
            .iter()
            .find(|pause| pause.reason == "CanaryPauseStep")?;
        (!self.abort && self.new_hash != self.stable_hash).then_some(&pause.start_time)
    }
}

impl Spec {
    /// Returns whether Argo has completed its steps and is only waiting for the new Pods.
    pub(super) fn is_finishing(&self, status: &Status) -> bool {
        let steps = self.strategy["canary"]["steps"]
            .as_array()
            .map_or(0, Vec::len);
        status.current_step_index >= steps.max(1) as i64
            && !status.abort
            && status.new_hash != status.stable_hash
    }

    /// Returns the index of the first pause step, if Argo hasn't reached it yet.
    pub(super) fn pause_ahead(&self, status: &Status) -> Option<usize> {
        let steps = self.strategy["canary"]["steps"].as_array()?;
        let index = steps.iter().position(|step| step["pause"].is_object())?;
        (status.current_step_index < index as i64).then_some(index)
    }

    /// Parses the annotation into a plan.
    pub(super) fn plan(&self, annotation: &str) -> Result<RolloutPlan, PlanError> {
        let args = shlex::split(annotation).ok_or(PlanError::UnclosedQuote)?;
        let flags = Flags::try_parse_from(args)?;

        let mut plan = flags.plan.plan();
        plan.teardown_after.get_or_insert(to_wire(TEARDOWN_AFTER));
        // Allow traffic that bypasses the weights if the Rollout has a `stableService`. That
        // Kubernetes Service keeps sending traffic to the old release until Argo resumes.
        plan.allow_bypass |= self.strategy["canary"]["stableService"].is_string();
        Ok(plan)
    }
}

/// Why the annotation isn't a valid plan.
#[derive(Debug, thiserror::Error)]
pub(super) enum PlanError {
    #[error("unclosed quote")]
    UnclosedQuote,
    #[error("{}", summary(.0))]
    Flags(#[from] clap::Error),
}

/// Returns the first line of clap's error, truncated because it may quote a 256 KiB annotation.
fn summary(error: &clap::Error) -> String {
    let text = error.to_string();
    let message = text.trim_start_matches("error: ").chars();
    message
        .take_while(|c| *c != '\n')
        .take(SUMMARY_LENGTH_MAX)
        .collect()
}

/// Returns warnings for settings that could skip canary analysis or stop Pods that are in use.
pub(super) fn warnings(argo: &ArgoRollout) -> Vec<Event> {
    let canary = &argo.spec.strategy["canary"];
    let mut warnings = Vec::new();

    let steps = json!([{ "setCanaryScale": { "weight": 100 } }, { "pause": {} }]);
    if canary["steps"] != steps || canary["trafficRouting"] != json!({}) {
        let message = format!(
            "This strategy lets Argo skip canary analysis or stop Pods that are serving traffic. \
             Use the canary strategy with trafficRouting: {{}} and steps: {steps}"
        );
        warnings.push(Event::warning("UnsupportedStrategy", message));
    }

    // `canaryService` protects a release that is serving traffic when a new commit supersedes it.
    // Argo keeps the release's Pods running while that Service selects them, which gives the sync
    // controller time to mark the release as stable.
    if !canary["canaryService"].is_string() {
        let message = "canaryService is not set, so deploying again before the Rollout is Healthy makes \
             Argo delete Pods that are serving traffic. Set canaryService to a Service that \
             selects the Pods";
        warnings.push(Event::warning("NoCanaryService", message));
    }

    if argo.spec.rollback_window.is_some() {
        let message = "rollbackWindow lets an earlier image take all traffic without canary analysis, even \
             if it was rolled back. Remove the field";
        warnings.push(Event::warning("RollbackWindow", message));
    }

    warnings
}
