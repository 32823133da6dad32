//! Refuses to shift traffic to a release that clearly fails more calls than the others, or has
//! clearly more calls without a success (pure).

use std::collections::BTreeMap;
use std::sync::Arc;

use trimtab_load::load::{Called, Load};
use trimtab_load::outliers::Diagnosis;
use trimtab_load::rate::{FAILED_MIN, Fault};
use trimtab_load::service_load::{ClusterLoad, ServiceLoad};
use trimtab_registry::history::RouteChange;
use trimtab_registry::name::GroupName;
use trimtab_registry::state::Registry;
use trimtab_registry::view::ServiceView;
use trimtab_rollout::stored_checkpoint;

use crate::monitor::alarms;

/// Whether any release has enough faults for a refusal or a warning.
pub(crate) fn has_faults(load: &ClusterLoad) -> bool {
    let mut loads = load.services().flat_map(|service| service.groups.values());
    loads.any(|load| {
        Fault::ALL
            .iter()
            .any(|fault| fault.rate(load).faults >= FAILED_MIN)
    })
}

/// Compares releases that gain weight with those that lose weight. Returns the first that is
/// clearly worse, with the numbers.
pub(crate) fn refusal(
    change: &RouteChange,
    view: &ServiceView,
    load: &ServiceLoad,
) -> Option<String> {
    Fault::ALL.into_iter().find_map(|fault| {
        let diagnosis = Diagnosis::of(view, load, fault);
        let check = |loads: &_| Vec::from_iter(compare(change, &diagnosis, loads));
        load.findings(fault, check, |finding| finding).pop()
    })
}

/// Names the faulty instances of the releases that gain weight.
pub(crate) fn warnings(
    change: &RouteChange,
    view: &ServiceView,
    load: &ServiceLoad,
) -> Vec<String> {
    let faulty = alarms::outliers::alarms(view, load).into_iter();
    let gaining = faulty
        .filter(|alarm| GroupName::parse(&alarm.group).is_ok_and(|group| gain(change, &group) > 0));
    gaining.map(|alarm| alarm.to_string()).collect()
}

/// Warns if a change takes calls from a canary whose rollout has found the control worse. A
/// rollback is never refused for that, because the operator may know better.
pub(crate) fn worse_controls(before: &Registry, changes: &[Arc<RouteChange>]) -> Vec<String> {
    let warnings = changes.iter().filter_map(|change| {
        let newest = before.rollouts().of(&change.service).next();
        let rollout = newest.filter(|rollout| rollout.is_judged())?;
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

fn gain(change: &RouteChange, group: &GroupName) -> i64 {
    let before = change.before.as_ref();
    let before = before.map_or(0, |route| route.weights.get(group));
    i64::from(change.after.weights.get(group)) - i64::from(before)
}

fn compare(
    change: &RouteChange,
    diagnosis: &Diagnosis<'_>,
    loads: &BTreeMap<Called, Load>,
) -> Option<String> {
    let groups = || {
        loads
            .iter()
            .filter_map(|(called, load)| Some((called.as_ref()?, load)))
    };
    let mut gaining = groups().filter(|(group, _)| gain(change, group) > 0);
    gaining.find_map(|(group, load)| {
        let losing = groups().filter(|(group, _)| gain(change, group) < 0);
        let (other, lower) = diagnosis.clearly_better((group, load), losing)?;
        let rate = diagnosis.rate(group, load);
        let service = &change.service;
        Some(format!(
            "group {group} of service {service} {} {} of its {} calls, and group {other} {} of {}. \
             To take {group} back: trimtab rollback {service} {group}",
            diagnosis.fault.verb(),
            rate.percent(),
            rate.calls,
            lower.percent(),
            lower.calls,
        ))
    })
}
