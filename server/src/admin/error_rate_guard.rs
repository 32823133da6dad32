//! Refuses to shift traffic to a release that clearly fails more calls than the others (pure).

use std::collections::BTreeMap;
use std::sync::Arc;

use trimtab_registry::history::RouteChange;
use trimtab_registry::name::GroupName;

use crate::load::canary_analysis::{failed_part, fails_less};
use crate::load::cluster_load::{ClusterLoad, ServiceLoad};
use crate::load::group_load::{Called, Load};

/// Whether any release clearly fails more calls than another one of its service. If not, [`find`]
/// allows all changes.
pub(crate) fn may_refuse(load: &ClusterLoad) -> bool {
    let mut samples = load.services().flat_map(ServiceLoad::samples);
    samples.any(|loads| {
        let named = || loads.iter().filter(|(called, _)| called.is_some());
        named().any(|(_, load)| fails_less(load, named()).is_some())
    })
}

/// Compares releases that gain weight with those that lose weight. Returns the first that clearly
/// fails more calls, with the numbers.
pub(crate) fn find(changes: &[Arc<RouteChange>], load: &ClusterLoad) -> Option<String> {
    changes.iter().find_map(|change| {
        let check = |loads: &_| find_in(change, loads).into_iter().collect();
        let (mut findings, source) = load.of(&change.service).findings(check);
        let finding: String = findings.pop()?;
        Some(match source {
            Some(source) => format!("{finding}. {source}"),
            None => finding,
        })
    })
}

fn find_in(change: &RouteChange, loads: &BTreeMap<Called, Load>) -> Option<String> {
    let gain = |group: &GroupName| {
        let before = change.before.as_ref();
        let before = before.map_or(0, |route| route.weights.get(group));
        i64::from(change.after.weights.get(group)) - i64::from(before)
    };
    let loads = loads.iter();
    let loads = loads.filter_map(|(called, load)| Some((called.as_ref()?, load)));
    let loads: Vec<(&GroupName, &Load)> = loads.collect();
    for (group, load) in loads.iter().filter(|(group, _)| gain(group) > 0) {
        let replaced = loads.iter().copied().filter(|(group, _)| gain(group) < 0);
        let Some((other, other_load)) = fails_less(load, replaced) else {
            continue;
        };
        let service = &change.service;
        let percent = |load: &Load| format!("{:.1}%", failed_part(load) * 100.0);
        return Some(format!(
            "group {group} of service {service} fails {} of its {} calls, and group {other} {} \
                 of {}. To take {group} back: trimtab rollback {service} {group}",
            percent(load),
            load.calls,
            percent(other_load),
            other_load.calls,
        ));
    }
    None
}
