//! The summary shown when a rollout ships or a bake passes.

use trimtab_proto::v1::{CanaryAnalysis, SignalResult, SignalVerdict};
use trimtab_registry::plural::pluralize;
use trimtab_registry::rollout::{Cause, Finding, IfNoData, Rollout};

use crate::analysis::Analysis;
use crate::checkpoint::service_skip_reason;
use crate::signals::options::signals_for;
use crate::signals::{ERROR_RATE, RESPONSES, Signal};

/// Lists the signals that every service passed during the bake, followed by any caveats.
pub(crate) fn describe_completion(rollout: &Rollout, services: &[Analysis]) -> Finding {
    let bakes: Option<Vec<_>> = services
        .iter()
        .map(|service| service.bake.as_ref())
        .collect();
    let Some(bakes) = bakes else {
        return Finding::new(
            Cause::NoData,
            "an operator ended the bake early, so there is no verdict",
        );
    };

    let has_passed = |signal: &&Signal| {
        signal_results(&bakes, signal.name).all(|result| result.verdict() == SignalVerdict::Pass)
    };
    let (passed, not_passed): (Vec<_>, Vec<_>) = signals_for(&rollout.plan).partition(has_passed);
    let (ignored, remaining): (Vec<_>, Vec<_>) = not_passed
        .into_iter()
        .partition(|signal| signal.settings(&rollout.plan).is_ignored);

    let has_analyzed_requests = passed
        .iter()
        .chain(&ignored)
        .any(|signal| signal.name == ERROR_RATE);
    let headline = if has_analyzed_requests {
        format!("the canary passed {}", format_names(&passed))
    } else {
        format!(
            "traffic was NOT analyzed. Signals passed: {}",
            format_names(&passed)
        )
    };
    let mut sentences = vec![headline];

    let needs_baseline = rollout.is_bake() && rollout.plan.if_no_data == IfNoData::Hold;
    if needs_baseline && !services.iter().all(Analysis::has_baseline) {
        sentences.push(
            "There is NO BASELINE yet, so a bake after the switch would be held. Bake again \
             before switching"
                .to_owned(),
        );
    }

    // For low-traffic services, this message shows how uncertain the error rate is.
    for result in signal_results(&bakes, ERROR_RATE) {
        if result.verdict() == SignalVerdict::Pass && !result.message.is_empty() {
            sentences.push(format!("During the bake, {}", result.message));
        }
    }

    let mut problems = services
        .iter()
        .map(|service| &service.verdict.control_problem);
    if let Some(problem) = problems.find(|problem| !problem.is_empty()) {
        sentences.push(format!("Rolling back may be unsafe: {problem}"));
    }

    sentences.extend(describe_response_checks(&bakes));

    let has_metrics = services
        .iter()
        .any(|service| service.metrics.has_endpoints());
    let without_data: Vec<_> = remaining
        .into_iter()
        .filter(|signal| lacked_data(&bakes, signal))
        .filter(|signal| has_metrics || !signal.needs_metrics())
        .collect();

    if !without_data.is_empty() {
        sentences.push(format!("No data for {}", format_names(&without_data)));
    }
    if !ignored.is_empty() {
        sentences.push(format!("Ignored: {}", format_names(&ignored)));
    }
    if !has_metrics {
        sentences.push("To also compare CPU and memory, start instances with --metrics".to_owned());
    }

    // Several services can produce the same sentence.
    sentences.dedup();
    conclusion(has_analyzed_requests, &sentences)
}

/// Returns whether to list a signal under "No data", because at least one service skipped it.
///
/// The `responses` signal is never listed, since [`describe_response_checks`] covers it.
fn lacked_data(bakes: &[&CanaryAnalysis], signal: &Signal) -> bool {
    signal.name != RESPONSES
        && signal_results(bakes, signal.name)
            .any(|result| result.verdict() == SignalVerdict::Skipped)
}

/// Returns sentences that say what the `responses` signal did and didn't check.
fn describe_response_checks(bakes: &[&CanaryAnalysis]) -> Vec<String> {
    let mut sentences: Vec<String> = signal_results(bakes, RESPONSES)
        .filter(|result| result.verdict() == SignalVerdict::Pass)
        .map(|result| format!("During the bake, {}", result.message))
        .collect();

    let caveat = if sentences.is_empty() {
        "Response content wasn't checked"
    } else {
        "Response values weren't checked"
    };
    sentences.push(caveat.to_owned());
    sentences
}

/// Returns every service's result for the named signal.
fn signal_results<'a>(
    bakes: &'a [&'a CanaryAnalysis],
    name: &'a str,
) -> impl Iterator<Item = &'a SignalResult> {
    bakes
        .iter()
        .flat_map(|bake| &bake.signals)
        .filter(move |result| result.name == name)
}

/// Summarizes a bake that only compared the service with its baseline.
pub(crate) fn describe_whole_service(services: &[Analysis]) -> Finding {
    let sentences = services.iter().map(|Analysis { verdict, .. }| {
        match (service_skip_reason(verdict), verdict.canary_requests) {
            (Some(reason), _) => format!("traffic was NOT analyzed: {reason}"),
            (None, 0) => "traffic was NOT analyzed because none was reported".to_owned(),
            (None, requests) => format!(
                "the service is within its baseline thresholds after {} to this release. To \
                 compare the releases on every signal, bake at 50% or less",
                pluralize(requests, "request")
            ),
        }
    });

    let has_analyzed_requests = services.iter().all(|Analysis { verdict, .. }| {
        service_skip_reason(verdict).is_none() && verdict.canary_requests > 0
    });
    conclusion(has_analyzed_requests, &sentences.collect::<Vec<_>>())
}

fn conclusion(has_analyzed_requests: bool, sentences: &[String]) -> Finding {
    let cause = if has_analyzed_requests {
        Cause::None
    } else {
        Cause::NoData
    };
    Finding::new(cause, sentences.join(". "))
}

/// Formats signal names as a list, such as "error-rate, latency and response-size".
fn format_names(signals: &[&Signal]) -> String {
    let names: Vec<_> = signals.iter().map(|signal| signal.name).collect();
    match names.split_last() {
        None => "none".to_owned(),
        Some((only, [])) => (*only).to_owned(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
    }
}
