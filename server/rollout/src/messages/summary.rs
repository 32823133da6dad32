//! The message with which a rollout ships, or a bake passes.

use trimtab_proto::v1::SignalVerdict;
use trimtab_registry::plural::pluralize;
use trimtab_registry::rollout::{IfNoData, Rollout};

use crate::analysis::Analysis;
use crate::checkpoint::service_skip_reason;
use crate::signals::options::signals_for;
use crate::signals::{ERROR_RATE, RESPONSES, Signal};

/// Says which signals all services have passed in the bake, and then what is not known.
pub(crate) fn describe_completion(rollout: &Rollout, services: &[Analysis]) -> String {
    let bakes: Option<Vec<_>> = services
        .iter()
        .map(|service| service.bake.as_ref())
        .collect();
    let Some(bakes) = bakes else {
        return "an operator ended the bake early, so there is no verdict".to_owned();
    };

    let has_passed = |signal: &&Signal| {
        let mut results = bakes.iter().flat_map(|bake| &bake.signals);
        results.all(|result| result.name != signal.name || result.verdict() == SignalVerdict::Pass)
    };
    let (passed, others): (Vec<_>, Vec<_>) = signals_for(&rollout.plan).partition(has_passed);
    let (ignored, mut unknown): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|signal| signal.settings(&rollout.plan).is_ignored);

    let has_analyzed_requests = passed
        .iter()
        .chain(&ignored)
        .any(|signal| signal.name == ERROR_RATE);
    let first = if has_analyzed_requests {
        format!("it has passed in {}", list(&passed))
    } else {
        format!(
            "its calls were NOT judged. It has passed only in {}",
            list(&passed)
        )
    };
    let mut sentences = vec![first];

    let needs_baseline = rollout.is_bake() && rollout.plan.if_no_data == IfNoData::Hold;
    if needs_baseline && !services.iter().all(Analysis::has_baseline) {
        sentences.push(
            "There is NO BASELINE yet, so a bake after the switch would be held. Bake again before \
             switching"
                .to_owned(),
        );
    }

    // For a quiet service, this says how little is known.
    let failures = bakes
        .iter()
        .flat_map(|bake| &bake.signals)
        .filter(|result| {
            result.name == ERROR_RATE
                && result.verdict() == SignalVerdict::Pass
                && !result.message.is_empty()
        });
    sentences.extend(failures.map(|result| format!("In the bake, {}", result.message)));

    let mut problems = services
        .iter()
        .map(|service| &service.verdict.control_problem);
    if let Some(problem) = problems.find(|problem| !problem.is_empty()) {
        sentences.push(format!("A rollback may do harm, because {problem}"));
    }

    let compared: Vec<_> = bakes
        .iter()
        .flat_map(|bake| &bake.signals)
        .filter(|result| result.name == RESPONSES && result.verdict() == SignalVerdict::Pass)
        .collect();
    sentences.extend(
        compared
            .iter()
            .map(|result| format!("In the bake, {}", result.message)),
    );
    sentences.push(if compared.is_empty() {
        "The content of responses was not looked at".to_owned()
    } else {
        "The values in responses were not looked at".to_owned()
    });

    let has_metrics = services
        .iter()
        .any(|service| service.metrics.has_instances());
    // Only signals that were not judged count as unknown. If a signal was judged and has not
    // passed, it could not stop the rollout because the control was worse, and the sentence about
    // the rollback already says that.
    unknown.retain(|signal| {
        let mut results = bakes.iter().flat_map(|bake| &bake.signals);
        results
            .any(|result| result.name == signal.name && result.verdict() == SignalVerdict::Skipped)
    });
    unknown.retain(|signal| signal.name != RESPONSES && (has_metrics || !signal.needs_metrics()));

    if !unknown.is_empty() {
        sentences.push(format!("It has no result in {}", list(&unknown)));
    }
    if !ignored.is_empty() {
        sentences.push(format!("The plan ignores {}", list(&ignored)));
    }
    if !has_metrics {
        sentences
            .push("To compare CPU and memory too, start the instances with --metrics".to_owned());
    }

    // Several services can have the same sentence.
    sentences.dedup();
    sentences.join(". ")
}

/// The message of a bake that has compared only the whole service with its baseline.
pub(crate) fn describe_whole_service(services: &[Analysis]) -> String {
    let sentences = services.iter().map(|Analysis { verdict, .. }| {
        match (service_skip_reason(verdict), verdict.canary_requests) {
            (Some(reason), _) => format!("its calls were NOT judged: {reason}"),
            (None, 0) => "its calls were NOT judged, because none was reported".to_owned(),
            (None, requests) => format!(
                "the service is within the thresholds of its baseline, after {} to this \
                 release. Only a bake at 50% or less compares the releases on every signal",
                pluralize(requests, "call")
            ),
        }
    });
    sentences.collect::<Vec<_>>().join(". ")
}

/// Such as "error-rate, latency and response-size".
fn list(signals: &[&Signal]) -> String {
    let names: Vec<_> = signals.iter().map(|signal| signal.name).collect();
    match names.split_last() {
        None => "no signal".to_owned(),
        Some((only, [])) => (*only).to_owned(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
    }
}
