//! Rejects shifting traffic from one release to a significantly worse one (pure).
//!
//! The guard uses the same findings as the alarms.

use std::sync::Arc;

use trimtab_load::findings::{Evidence, Finding, FindingKind};
use trimtab_proto::v1::{AlarmKind, DescribeResponse};
use trimtab_registry::group::GroupState;
use trimtab_registry::history::RouteChange;
use trimtab_registry::name::GroupName;
use trimtab_registry::notice::Verb;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_rollout::status;

use crate::advice;
use crate::monitor::alarms::requests;

/// The result of checking a weight change against a service's recent load.
#[derive(Debug, Default)]
pub(crate) struct GuardResult {
    /// The error message for the first significantly worse release that would gain weight.
    pub(crate) rejection: Option<String>,
    /// Warnings about failing instances in the releases that would gain weight.
    pub(crate) warnings: Vec<String>,
}

/// Returns `true` if `evidence` shows a problem that could make the guard reject, or warn about,
/// some weight change.
pub(crate) fn has_findings(evidence: &Evidence<'_>) -> bool {
    let groups: Vec<GroupName> = evidence
        .view
        .groups
        .iter()
        .map(|(group, _)| group.clone())
        .collect();
    !evidence
        .findings_for_change(groups.clone(), groups)
        .is_empty()
}

/// Compares the releases that gain weight in `change` with those that lose it.
pub(crate) fn check(
    change: &RouteChange,
    service: &Service,
    evidence: &Evidence<'_>,
) -> GuardResult {
    let groups = |predicate: fn(i64) -> bool| {
        let names = service.groups().map(|group| group.name.clone());
        names
            .filter(|group| predicate(weight_delta(change, group)))
            .collect()
    };

    let gaining = groups(i64::is_positive);
    let losing = groups(i64::is_negative);

    let mut result = GuardResult::default();
    for finding in evidence.findings_for_change(gaining, losing) {
        let Some(group) = finding
            .subject
            .group()
            .filter(|group| weight_delta(change, group) > 0)
        else {
            continue;
        };

        let name = service.name();
        if finding.subject.kind() == FindingKind::InstanceHighErrorRate {
            result
                .warnings
                .push(requests::from_finding(name, finding).to_string());
        } else if should_reject(&finding, group, service) {
            result.rejection.get_or_insert_with(|| {
                let problem = requests::from_finding(name, finding.clone()).problem();
                let rollback = advice::action(Verb::Rollback, name.as_str(), group.as_str());
                format!("service {name}: {problem}. To roll back {group}: {rollback}")
            });
        }
    }
    result
}

/// Returns `true` if a finding about `group` should block shifting traffic to it.
///
/// The finding must show that another release is doing better. If `group` is an earlier release,
/// the operator is probably fixing an outage, so only a high error rate in the last few seconds
/// blocks the shift.
fn should_reject(finding: &Finding, group: &GroupName, service: &Service) -> bool {
    let fails_now =
        finding.is_recent && finding.subject.kind() == FindingKind::ReleaseHighErrorRate;
    let is_return = service.is_rollback_target(group)
        || service.group_state(group) == Some(GroupState::Standby);
    finding.better.is_some() && (fails_now || !is_return)
}

/// Warns about moving traffic off a canary when analysis found that the control is worse.
///
/// This never blocks a rollback, because the operator may have more context.
pub(crate) fn worse_control_warnings(
    before: &Registry,
    changes: &[Arc<RouteChange>],
) -> Vec<String> {
    changes
        .iter()
        .filter_map(|change| worse_control_warning(before, change))
        .collect()
}

fn worse_control_warning(before: &Registry, change: &RouteChange) -> Option<String> {
    let service = before.service(&change.service)?;
    let mut losing = service
        .groups()
        .filter(|group| weight_delta(change, &group.name) < 0);
    let problem =
        losing.find_map(|group| status::control_problem(before, service, &group.name, None))?;
    Some(format!("this could make things worse: {problem}"))
}

/// Warns about moving traffic to a release that has an error rate alarm.
pub(crate) fn failing_target_warnings(
    services: &[DescribeResponse],
    changes: &[Arc<RouteChange>],
) -> Vec<String> {
    let mut warnings = Vec::new();
    for change in changes {
        let described = services
            .iter()
            .find(|service| service.service == change.service.as_str());
        for alarm in described.iter().flat_map(|service| &service.alarms) {
            let gains_weight = alarm
                .group
                .parse()
                .is_ok_and(|group| weight_delta(change, &group) > 0);
            if gains_weight && alarm.kind() == AlarmKind::ReleaseHighErrorRate {
                warnings.push(format!("this could make things worse: {}", alarm.message));
            }
        }
    }
    warnings
}

/// Returns the change in `group`'s weight in basis points, which is negative for a decrease.
fn weight_delta(change: &RouteChange, group: &GroupName) -> i64 {
    let before = change
        .before
        .as_ref()
        .map_or(0, |route| route.weights.get(group));
    i64::from(change.after.weights.get(group)) - i64::from(before)
}
