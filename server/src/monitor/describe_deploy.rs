//! Describes a service's latest deploy for `status` and the console (pure).

use std::collections::BTreeMap;

use trimtab_proto::v1::{self, DeployAnalysis};
use trimtab_registry::deploy::Analysis;
use trimtab_registry::name::GroupName;
use trimtab_registry::rejection::{TooFewReady, percent};
use trimtab_registry::route::{WHOLE, format_weights};
use trimtab_registry::service::Service;

use crate::convert;

/// Describes the latest deploy, given the service's rollback `candidates` and whether a rollout is
/// still monitoring the release.
pub(super) fn describe(
    service: &Service,
    candidates: &BTreeMap<GroupName, Option<TooFewReady>>,
    is_monitored: bool,
) -> Option<v1::Deploy> {
    let deploy = service.deploy()?;
    let release = &deploy.release;
    let weight = service.weight(release);
    let previous = service.rollback_weights();

    let (analysis, verdict) = match deploy.analysis {
        Analysis::NotStarted => (DeployAnalysis::NotStarted, "has no verdict at this share"),
        Analysis::Live => (DeployAnalysis::Live, "is being analyzed"),
        Analysis::Passed if is_monitored => (DeployAnalysis::Passed, "is still being monitored"),
        Analysis::Passed => (DeployAnalysis::Passed, "passed canary analysis"),
        Analysis::Skipped => (DeployAnalysis::Skipped, "was accepted without a verdict"),
        Analysis::Stopped => (DeployAnalysis::Stopped, "hasn't finished its analysis"),
    };
    let is_finished =
        weight == WHOLE && matches!(deploy.analysis, Analysis::Passed | Analysis::Skipped);
    let is_unattended = previous.is_some() && deploy.analysis != Analysis::Live && !is_finished;

    let mut summary = match (weight, &service.group(release)?.rolled_back_by) {
        (0, Some(_)) => format!("{release} was rolled back"),
        (0, None) => format!("{release} was withdrawn"),
        _ => format!("{release} is at {}% and {verdict}", percent(weight)),
    };
    if is_unattended {
        summary.push_str(". Nothing is analyzing it");
    }

    let rollback_summary = match (
        previous.as_ref().map(format_weights),
        candidates.get(release),
    ) {
        (None, _) if weight == 0 => "would leave the weights unchanged".to_owned(),
        (None, _) => "has no release to go back to".to_owned(),
        (Some(weights), None) => format!("can't restore {weights} until an instance is ready"),
        (Some(weights), Some(Some(shortage))) => format!("would restore {weights}, but {shortage}"),
        (Some(weights), Some(None)) => format!("would restore {weights}"),
    };

    Some(v1::Deploy {
        group: release.to_string(),
        analysis: analysis.into(),
        rollback_weights: previous.as_ref().map(convert::weights).unwrap_or_default(),
        is_unattended,
        summary,
        rollback_summary,
    })
}
