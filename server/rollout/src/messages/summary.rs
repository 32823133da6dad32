//! The summary shown when a rollout ships or a bake passes.

use trimtab_load::rate::Fault;
use trimtab_proto::v1::{CanaryAnalysis, SignalResult, SignalVerdict};
use trimtab_registry::plural::{format_count, pluralize};
use trimtab_registry::rollout::{Cause, Finding, IfNoData, Rollout};

use super::{MessageFormatter, percent};
use crate::analysis::Analysis;
use crate::checkpoint::service_skip_reason;
use crate::signals::options::signals_for;
use crate::signals::{ERROR_RATE, RESPONSES};

const NO_DATA: &str = "there was too little traffic data for a verdict";

/// Gives the bake's verdict, followed by what wasn't checked.
pub(crate) fn describe_completion(rollout: &Rollout, services: &[Analysis]) -> Finding {
    let bakes: Option<Vec<_>> = services
        .iter()
        .map(|service| service.bake.as_ref())
        .collect();
    let Some(bakes) = bakes else {
        return Finding::new(
            Cause::NoData,
            "the bake was skipped or ended early, so there is no verdict",
        );
    };

    let ignores_errors = signals_for(&rollout.plan)
        .any(|signal| signal.name == ERROR_RATE && signal.settings(&rollout.plan).is_ignored);
    let has_analyzed_requests = ignores_errors
        || signal_results(&bakes, ERROR_RATE).all(|result| result.verdict() == SignalVerdict::Pass);
    let (cause, verdict) = if let Some(outage) = describe_outage(rollout, services) {
        (Cause::NoData, outage)
    } else if has_analyzed_requests {
        let requests = format_requests(bakes.iter().map(|bake| bake.canary_requests).sum());
        let verdict = format!("canary analysis found no regression in {requests}");
        (Cause::None, verdict)
    } else {
        (Cause::NoData, NO_DATA.to_owned())
    };
    let mut sentences = vec![verdict];
    sentences.extend(describe_reporters(rollout, services));

    // For low-traffic services, this message shows how uncertain the error rate is.
    for result in signal_results(&bakes, ERROR_RATE) {
        if result.verdict() == SignalVerdict::Pass && !result.message.is_empty() {
            sentences.push(result.message.clone());
        }
    }
    sentences.push(describe_unchecked(rollout, &bakes));

    let needs_baseline = rollout.is_bake() && rollout.plan.if_no_data == IfNoData::Hold;
    if needs_baseline && !services.iter().all(Analysis::has_baseline) {
        sentences.push("bake again before switching, because there is no baseline yet".to_owned());
    }

    // Several services can produce the same sentence.
    sentences.dedup();
    Finding { cause, sentences }
}

/// Explains why there is no verdict, if a service is failing.
fn describe_outage(rollout: &Rollout, services: &[Analysis]) -> Option<String> {
    let mut services = rollout.canaries.iter().zip(services);
    let (canary, error_rate) =
        services.find_map(|(canary, service)| Some((canary, service.outage_error_rate()?)))?;

    Some(format!(
        "{} of requests to {} are failing, which could hide a regression in {}",
        percent(error_rate),
        canary.service,
        canary.group,
    ))
}

/// Names the callers whose reports each service's verdict rests on.
fn describe_reporters(rollout: &Rollout, services: &[Analysis]) -> Vec<String> {
    let services = rollout.canaries.iter().zip(services);
    let sentences = services.filter_map(|(canary, service)| {
        let reporters = service.reporters(Fault::Failure)?;
        Some(MessageFormatter::new(rollout, canary).format_finding(&reporters))
    });
    sentences.collect()
}

/// Lists the signals that were ignored, or that at least one service skipped for lack of data.
fn describe_unchecked(rollout: &Rollout, bakes: &[&CanaryAnalysis]) -> String {
    let mut names = Vec::new();
    for signal in signals_for(&rollout.plan) {
        let mut verdicts = signal_results(bakes, signal.name).map(SignalResult::verdict);
        if signal.settings(&rollout.plan).is_ignored {
            names.push(format!("{} (ignored)", signal.name));
        } else if verdicts.any(|verdict| verdict == SignalVerdict::Skipped) {
            names.push(signal.name.to_owned());
        } else if signal.name == RESPONSES {
            // This signal only checks which headers and fields are present.
            names.push("response values".to_owned());
        }
    }
    format!("not checked: {}", names.join(", "))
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
pub(crate) fn describe_whole_service(rollout: &Rollout, services: &[Analysis]) -> Finding {
    let verdicts = || services.iter().map(|service| &service.verdict);
    if let Some(reason) = verdicts().find_map(service_skip_reason) {
        return Finding::new(Cause::NoData, format!("nothing was compared: {reason}"));
    }
    if verdicts().any(|verdict| verdict.canary_requests == 0) {
        return Finding::new(Cause::NoData, NO_DATA);
    }

    if let Some(outage) = describe_outage(rollout, services) {
        return Finding::new(Cause::NoData, outage);
    }

    let requests = format_requests(verdicts().map(|verdict| verdict.canary_requests).sum());
    let verdict = format!("the service is within its baseline thresholds after {requests}");
    describe_reporters(rollout, services)
        .into_iter()
        .fold(Finding::new(Cause::None, verdict), Finding::and)
        .and("not checked: small regressions, which need a bake at 50% or less")
}

fn format_requests(count: u64) -> String {
    pluralize(format_count(count), "request")
}
