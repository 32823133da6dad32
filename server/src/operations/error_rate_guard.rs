//! Refuses to give more calls to a release that is clearly worse than one that would lose them
//! (pure). It uses the same findings as the alarms.

use std::sync::Arc;

use trimtab_load::findings::{Evidence, Finding, Kind};
use trimtab_proto::v1::{AlarmKind, DescribeResponse};
use trimtab_registry::history::RouteChange;
use trimtab_registry::name::GroupName;
use trimtab_registry::notice::Verb;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_rollout::stored_checkpoint;

use crate::advice;
use crate::monitor::alarms::requests;

/// What the calls of a service say about a change of its weights.
#[derive(Debug, Default)]
pub(crate) struct GuardResult {
    /// The first release that gains weight and is clearly worse, with the numbers.
    pub(crate) rejection: Option<String>,
    /// The faulty instances of the releases that gain weight.
    pub(crate) warnings: Vec<String>,
}

/// Whether any change of the weights could have objections.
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

/// Checks the releases that gain weight in a change against those that lose it.
pub(crate) fn check(
    change: &RouteChange,
    service: &Service,
    evidence: &Evidence<'_>,
) -> GuardResult {
    let groups = |predicate: fn(i64) -> bool| {
        let names = service.groups().map(|group| group.name.clone());
        names
            .filter(|group| predicate(gain(change, group)))
            .collect()
    };

    let gaining = groups(i64::is_positive);
    let losing = groups(i64::is_negative);

    let mut result = GuardResult::default();
    for finding in evidence.findings_for_change(gaining, losing) {
        let Some(group) = finding
            .subject
            .group()
            .filter(|group| gain(change, group) > 0)
        else {
            continue;
        };

        let name = service.name();
        if finding.subject.kind() == Kind::InstanceHighErrorRate {
            result
                .warnings
                .push(requests::from_finding(name, finding).to_string());
        } else if should_reject(&finding, group, service) {
            result.rejection.get_or_insert_with(|| {
                let problem = requests::from_finding(name, finding.clone()).problem();
                let rollback = advice::action(Verb::Rollback, name.as_str(), group.as_str());
                format!("in service {name}, {problem}. To take {group} back: {rollback}")
            });
        }
    }
    result
}

/// Whether a finding about `group` refuses the change. An operator who returns to an older release
/// is probably repairing an outage. So such a return is refused only if that release has had faults
/// in the last seconds.
fn should_reject(finding: &Finding, group: &GroupName, service: &Service) -> bool {
    let fails_now = finding.is_recent && finding.subject.kind() == Kind::ReleaseHighErrorRate;
    finding
        .better
        .as_ref()
        .is_some_and(|better| fails_now || !service.is_older(group, better))
}

/// Warns if a change takes calls from a canary whose rollout has found the control worse. A
/// rollback is never refused for that, because the operator may know better.
pub(crate) fn worse_controls(before: &Registry, changes: &[Arc<RouteChange>]) -> Vec<String> {
    let warnings = changes.iter().filter_map(|change| {
        let newest = before.rollouts().for_service(&change.service).next();
        let rollout = newest.filter(|rollout| rollout.is_under_analysis())?;

        let mut services = rollout
            .canaries
            .iter()
            .zip(stored_checkpoint(rollout).services);
        let (_, stored) = services.find(|(canary, _)| {
            canary.service == change.service && gain(change, &canary.group) < 0
        })?;

        let problem = stored.analysis?.control_problem;
        (!problem.is_empty()).then(|| format!("this may do harm, because {problem}"))
    });
    warnings.collect()
}

/// Warns if a change gives calls to a release that has an alarm about its failures.
pub(crate) fn failing_targets(
    services: &[DescribeResponse],
    changes: &[Arc<RouteChange>],
) -> Vec<String> {
    let mut warnings = Vec::new();
    for change in changes {
        let status = services
            .iter()
            .find(|status| status.service == change.service.as_str());
        for alarm in status.iter().flat_map(|status| &status.alarms) {
            let gains = alarm
                .group
                .parse()
                .is_ok_and(|group| gain(change, &group) > 0);
            if gains && alarm.kind() == AlarmKind::ReleaseHighErrorRate {
                warnings.push(format!("this may do harm, because {}", alarm.message));
            }
        }
    }
    warnings
}

/// The weight that a group gains in a change. It is negative if the group loses weight.
fn gain(change: &RouteChange, group: &GroupName) -> i64 {
    let before = change
        .before
        .as_ref()
        .map_or(0, |route| route.weights.get(group));
    i64::from(change.after.weights.get(group)) - i64::from(before)
}
