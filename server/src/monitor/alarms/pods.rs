//! Kubernetes-specific alarms, such as for Services that bypass the weights (pure).

use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::pod_metadata::BYPASS_KEY;
use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::destination::Level;
use trimtab_registry::printable::quoted;
use trimtab_registry::view::ServiceView;

use super::{alarm, command};
use crate::callers::views::fallback::Coverage;
use crate::monitor::stored_state::StoredState;

/// Adds the Kubernetes-specific alarms for a service and adapts its existing alarms to Pods.
pub(super) fn adjust(
    alarms: &mut Vec<Alarm>,
    view: &ServiceView,
    load: &ServiceLoad,
    stored: &StoredState,
) {
    // Gateways keep watching a service after it is deleted. With no instances and no traffic,
    // nothing is failing, so don't report an outage.
    let is_deleted =
        view.instances.is_empty() && load.groups.values().all(|load| load.requests == 0);
    for existing in alarms.iter_mut() {
        match existing.kind() {
            AlarmKind::ServiceDown if is_deleted => *existing = no_pods_alarm(view),
            AlarmKind::HighErrorRate if stored.updated_groups.contains(&existing.group) => {
                advise_undo(existing, view)
            }
            AlarmKind::GroupDown => advise_revert(existing, view),
            _ => {}
        }
    }

    alarms.extend(bypass_alarm(view));
}

fn no_pods_alarm(view: &ServiceView) -> Alarm {
    let service = &view.service;
    Alarm {
        advice: "Scale it up or, if it's no longer needed, remove its gateway and other callers"
            .to_owned(),
        details: vec!["Any request to it would fail".to_owned()],
        ..alarm(
            AlarmKind::GroupDown,
            format!("{service} has no Pods and no reported traffic"),
        )
    }
}

/// Changes the alarm's advice when traffic has fallen back to a dark group started by Argo
/// Rollouts.
///
/// The dark group runs the latest commit, so switching to it would promote that commit without
/// canary analysis. The alarm suggests reverting the commit instead.
fn advise_revert(existing: &mut Alarm, view: &ServiceView) {
    let coverage = Coverage::new(view);
    let fallbacks = coverage
        .groups
        .iter()
        .filter(|group| coverage.level == Level::Dark && group.weight > 0);
    let argo_pod = fallbacks.flat_map(|group| &group.members).find_map(|pod| {
        let origin = pod.origin()?;
        let is_argo_rollout = origin.workload.is_argo_rollout();
        is_argo_rollout.then_some((pod.group(), origin))
    });

    if let Some((group, origin)) = argo_pod {
        existing
            .details
            .push(format!("{group} hasn't been through canary analysis"));
        existing.advice = format!("Revert the latest commit for {origin}");
        existing.action = None;
    }
}

/// Suggests `kubectl rollout undo`, because a Trimtab rollback can't restore Pods that Kubernetes
/// has replaced.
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
            "Kubernetes replaced the Pods in {} without canary analysis. If that caused the errors",
            existing.group
        );
        existing.action = command(format!(
            "kubectl rollout undo {} --namespace {}",
            origin.workload, origin.from.namespace
        ));
    }
}

fn bypass_alarm(view: &ServiceView) -> Option<Alarm> {
    let message = view.instances.iter().find_map(|instance| {
        let from = &instance.origin()?.from;
        let name = quoted(instance.metadata().get(BYPASS_KEY)?);
        Some(format!(
            "Service {name} in {from} selects Pods from multiple groups"
        ))
    })?;
    Some(Alarm {
        details: vec![
            "Its traffic bypasses the weights and can reach dark or rolled-back releases"
                .to_owned(),
        ],
        advice:
            "Point it at the gateway or select a single group. If this is intentional, annotate \
             it with trimtab/allow-bypass=true"
                .to_owned(),
        ..alarm(AlarmKind::WeightsBypassed, message)
    })
}
