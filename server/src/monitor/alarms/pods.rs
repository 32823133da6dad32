//! Alarms about what Kubernetes does beside the weights (pure).

use std::collections::{BTreeMap, BTreeSet};

use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::pod_metadata::{BYPASS_KEY, TEMPLATE_KEY};
use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::destination::Level;
use trimtab_registry::printable::quoted;
use trimtab_registry::view::ServiceView;

use super::{alarm, command};
use crate::callers::views::fallback::Coverage;
use crate::monitor::stored_state::StoredState;

/// Adds the alarms of a service of a source, and corrects the others.
pub(super) fn adjust(
    alarms: &mut Vec<Alarm>,
    view: &ServiceView,
    load: &ServiceLoad,
    stored: &StoredState,
) {
    // A gateway stays a caller of a service that was deleted. Without instances and calls, such a
    // service is not reported as down, because no call fails.
    let is_deleted =
        view.instances.is_empty() && load.groups.values().all(|load| load.requests == 0);
    for existing in alarms.iter_mut() {
        match existing.kind() {
            AlarmKind::ServiceDown if is_deleted => *existing = without_pods(view),
            AlarmKind::HighErrorRate if stored.updated_groups.contains(&existing.group) => {
                advise_undo(existing, view)
            }
            AlarmKind::GroupDown => advise_revert(existing, view),
            _ => {}
        }
    }

    alarms.extend(bypass(view));
    alarms.extend(rolling_updates(view));
}

fn without_pods(view: &ServiceView) -> Alarm {
    let service = &view.service;
    Alarm {
        advice: "Start its Pods. If it was deleted".to_owned(),
        action: command(format!("trimtab forget {service}")),
        details: vec!["Each call would fail".to_owned()],
        ..alarm(
            AlarmKind::GroupDown,
            format!("{service} has no Pods, and no caller reports a call"),
        )
    }
}

/// Advises reverting the commit instead of a switch. A group that has never had weight takes the
/// calls if no other group is ready. If Argo has started that group, it runs the newest commit, and
/// a switch would make that release final without a verdict.
fn advise_revert(existing: &mut Alarm, view: &ServiceView) {
    let coverage = Coverage::new(view);
    let fallbacks = coverage
        .groups
        .iter()
        .filter(|group| coverage.level == Level::Dark && group.weight > 0);
    let argo_pod = fallbacks.flat_map(|group| &group.members).find_map(|pod| {
        let origin = pod.origin()?;
        let is_argo_rollout = origin.workload.as_str().starts_with("rollout/");
        is_argo_rollout.then_some((pod.group(), origin))
    });

    if let Some((group, origin)) = argo_pod {
        existing
            .details
            .push(format!("No rollout has judged {group}"));
        existing.advice = format!("Revert the last commit of {origin}");
        existing.action = None;
    }
}

/// Advises `kubectl rollout undo`, because a rollback cannot return to Pods that Kubernetes has
/// replaced.
fn advise_undo(existing: &mut Alarm, view: &ServiceView) {
    let group_instances = view
        .instances
        .iter()
        .filter(|instance| instance.group().as_str() == existing.group);
    if let Some(origin) = group_instances
        .max_by_key(|instance| instance.lease)
        .and_then(|newest| newest.origin())
    {
        existing.advice = format!(
            "Kubernetes has replaced the Pods of {}, which was not judged. If that is the cause",
            existing.group
        );
        existing.action = command(format!(
            "kubectl rollout undo {} --namespace {}",
            origin.workload, origin.from.namespace
        ));
    }
}

fn bypass(view: &ServiceView) -> Option<Alarm> {
    let message = view.instances.iter().find_map(|instance| {
        let from = &instance.origin()?.from;
        let name = quoted(instance.metadata().get(BYPASS_KEY)?);
        Some(format!(
            "the Service {name} in {from} selects Pods of several groups"
        ))
    })?;
    Some(Alarm {
        details: vec!["Its calls ignore the weights, and also reach a dark or rolled-back release".to_owned()],
        advice: "Point it at the gateway, or select only one group. If that is intended, give it the annotation trimtab/allow-bypass=true".to_owned(),
        ..alarm(AlarmKind::WeightsBypassed, message)
    })
}

fn rolling_updates(view: &ServiceView) -> impl Iterator<Item = Alarm> {
    let mut templates = BTreeMap::<_, BTreeSet<String>>::new();
    for instance in view
        .instances
        .iter()
        .filter(|instance| view.route.weights.get(instance.group()) > 0)
    {
        if let (Some(origin), Some(template)) =
            (instance.origin(), instance.metadata().get(TEMPLATE_KEY))
        {
            templates
                .entry((instance.group(), origin))
                .or_default()
                .insert(template.to_owned());
        }
    }

    templates
        .into_iter()
        .filter(|(_, templates)| templates.len() > 1)
        .map(|((group, origin), _)| Alarm {
            group: group.to_string(),
            advice: "To have a release judged, give it its own group".to_owned(),
            ..alarm(
                AlarmKind::RollingUpdate,
                format!("not judged: Kubernetes replaces the Pods of group {group} ({origin})"),
            )
        })
}
