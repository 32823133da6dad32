//! Detects Pods whose traffic bypasses the weights or canary analysis.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::pod::{PodRef, RunningPod, Warning};
use crate::service::Service;

/// The Pods in one namespace.
type Pods<'a> = [(&'a PodRef, &'a RunningPod)];

/// Finds Services that select multiple groups on the registered port, and maps each affected Pod to
/// the Service's name.
pub(super) fn bypasses<'a>(
    pods: &Pods<'a>,
    services: &'a [Service],
) -> HashMap<&'a PodRef, &'a str> {
    across_groups(pods, services, Service::reaches)
}

/// Finds Services that match Pods in multiple groups, and maps each such Pod to the Service's name.
fn across_groups<'a>(
    pods: &Pods<'a>,
    services: &'a [Service],
    is_match: fn(&Service, &RunningPod) -> bool,
) -> HashMap<&'a PodRef, &'a str> {
    let mut by_service = BTreeMap::<_, Vec<_>>::new();
    for &(reference, pod) in pods {
        by_service
            .entry(&pod.service)
            .or_default()
            .push((reference, pod));
    }

    let has_multiple_groups = |pods: &Pods<'_>| {
        let groups: BTreeSet<&str> = pods.iter().map(|(_, pod)| pod.group()).collect();
        groups.len() > 1
    };
    let mut bypassed_pods = HashMap::new();
    for pods in by_service.values().filter(|pods| has_multiple_groups(pods)) {
        for service in services {
            let selected_pods: Vec<_> = pods
                .iter()
                .copied()
                .filter(|(_, pod)| is_match(service, pod))
                .collect();
            if has_multiple_groups(&selected_pods) {
                bypassed_pods.extend(
                    selected_pods
                        .into_iter()
                        .map(|(pod, _)| (pod, service.name())),
                );
            }
        }
    }
    bypassed_pods
}

pub(super) fn warnings<'a>(pods: &Pods<'a>, services: &'a [Service]) -> Vec<(&'a PodRef, Warning)> {
    let bypass_warnings = bypasses(pods, services).into_iter().map(|(pod, service)| {
        let message = format!(
            "Service {service} selects Pods from multiple groups, so its traffic bypasses the \
             weights and can reach dark or rolled-back releases. Point it at the gateway or \
             select a single group"
        );
        (
            pod,
            Warning {
                reason: "WeightsBypassed",
                message,
            },
        )
    });

    // Trimtab can't route other ports, so these only get an Event. They don't block a teardown.
    let other_ports = across_groups(pods, services, |service, pod| {
        service.selects(pod) && !service.reaches(pod)
    });
    let port_warnings = other_ports.into_iter().map(|(pod, service)| {
        let message = format!(
            "Service {service} selects Pods from multiple groups on a port that isn't registered, \
             so dark or rolled-back releases serve that port. Select a single group, or make it \
             the Rollout's stableService"
        );
        let reason = "PortNotRouted";
        (pod, Warning { reason, message })
    });

    let replacement_warnings = replacements(pods).map(|pod| {
        let message =
            "Not analyzed: Kubernetes is replacing this group's Pods in place. To use canary \
             analysis, run each release as a separate Deployment with its own trimtab/group"
                .to_owned();
        (
            pod,
            Warning {
                reason: "NotAnalyzed",
                message,
            },
        )
    });

    bypass_warnings
        .chain(port_warnings)
        .chain(replacement_warnings)
        .collect()
}

/// Returns the Pods created by a rolling update. A Pod qualifies if the oldest Pod in its workload
/// and group has a different template.
fn replacements<'a>(pods: &Pods<'a>) -> impl Iterator<Item = &'a PodRef> {
    let mut by_age = pods.to_vec();
    by_age.sort_by_key(|(_, pod)| pod.created);

    let mut oldest = HashMap::new();
    by_age.into_iter().filter_map(move |(reference, pod)| {
        let (workload, template) = pod.template()?;
        let oldest_template = *oldest.entry((workload, pod.group())).or_insert(template);
        (template != oldest_template).then_some(reference)
    })
}
