//! Derives a Rollout's service and groups from its Pods.

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt;
use trimtab_proto::pod_metadata::TEMPLATE_KEY;
use trimtab_proto::v1::{Instance, InstanceOrigin, InstanceStatus, RolloutPlan};

use crate::apiserver::events::Event;
use crate::argo::object::{ANNOTATION, ArgoRollout, PlanError};
use crate::inventory::Snapshot;

/// A Rollout's state in Kubernetes.
#[derive(Debug)]
pub(super) struct Releases {
    pub(super) service: String,
    /// The source, namespace and workload of the Rollout's own Pods.
    pub(super) origin: InstanceOrigin,
    pub(super) stable: Release,
    /// The release for the latest Pod template. Equal to `stable` when no deploy is in progress.
    pub(super) new: Release,
    /// Pod template hashes by group, for groups that still have Pods in this Rollout.
    pub(super) hashes: BTreeMap<String, String>,
    pub(super) replicas: usize,
    pub(super) is_aborted: bool,
    pub(super) is_paused_by_user: bool,
    /// Whether Argo has resumed but hasn't yet marked `new` as stable.
    pub(super) is_finishing: bool,
    /// The index of the pause step, if Argo is still waiting for the new Pods before it.
    pub(super) pause_ahead: Option<usize>,
    /// Identifies Argo's current pause, if Argo is waiting for a verdict. The Trimtab rollout
    /// started for this pause stores the same string as its `reason`, so the two can be matched.
    pub(super) pause: Option<String>,
    pub(super) plan: Result<RolloutPlan, PlanError>,
}

/// The Pods created from one template.
#[derive(Debug, Clone)]
pub(super) struct Release {
    pub(super) group: String,
    /// The number of ready Pods.
    pub(super) ready: usize,
}

/// The sync controller can't manage the Rollout in its current state.
#[derive(Debug)]
pub(super) struct Unmanaged {
    /// Set if an operator needs to act.
    pub(super) warning: Option<Event>,
}

impl Unmanaged {
    fn without_warning() -> Self {
        Self { warning: None }
    }

    fn with_warning(problem: &str) -> Self {
        Self {
            warning: Some(not_managed(problem)),
        }
    }
}

impl Releases {
    /// Finds a Rollout's stable and new releases in `snapshot`.
    pub(super) fn new(
        argo: &ArgoRollout,
        source: &str,
        snapshot: &Snapshot,
    ) -> Result<Self, Unmanaged> {
        let origin = InstanceOrigin {
            source: source.to_owned(),
            namespace: argo.namespace().unwrap_or_default(),
            workload: format!("rollout/{}", argo.name_any()),
        };
        let is_listed = snapshot
            .namespaces
            .get(&origin.namespace)
            .is_some_and(String::is_empty);
        let status = match &argo.status {
            Some(status) if is_listed && !status.stable_hash.is_empty() => status,
            _ => return Err(Unmanaged::without_warning()),
        };

        let (services, pods) = workload_pods(&origin, snapshot);
        let stable = Release::new(&status.stable_hash, &pods);
        let new = Release::new(&status.new_hash, &pods);
        let pause = status
            .paused_since()
            .map(|since| format!("Argo paused {} at {since}", status.new_hash));

        let Some(annotation) = argo.annotations().get(ANNOTATION) else {
            let is_grouped_by_template = pods.iter().any(|pod| pod.group == status.stable_hash);
            if !is_grouped_by_template {
                return Err(Unmanaged::without_warning());
            }
            return Err(Unmanaged::with_warning(
                "the trimtab/rollout annotation is missing, so the next release will receive no \
                 traffic. Add the annotation, or give the Pods a fixed trimtab/group label",
            ));
        };

        let services: Vec<&str> = services.into_iter().collect();
        let service = match services.as_slice() {
            [] if pause.is_none() || argo.spec.replicas == Some(0) => {
                return Err(Unmanaged::without_warning());
            }
            [] => {
                return Err(Unmanaged::with_warning(
                    "no running Pod has the trimtab/service label",
                ));
            }
            [_] if stable.group == new.group && status.stable_hash != status.new_hash => {
                return Err(Unmanaged::with_warning(
                    "both releases have the same trimtab/group label. Remove the label",
                ));
            }
            [only] => (*only).to_owned(),
            several => {
                let problem = format!(
                    "its Pods belong to multiple services ({})",
                    several.join(" and ")
                );
                return Err(Unmanaged::with_warning(&problem));
            }
        };

        let hashes = pods.iter().filter_map(|pod| {
            let hash = pod.metadata.get(TEMPLATE_KEY)?;
            Some((pod.group.clone(), hash.clone()))
        });
        Ok(Self {
            service,
            origin,
            stable,
            new,
            hashes: hashes.collect(),
            replicas: argo
                .spec
                .replicas
                .unwrap_or(1)
                .try_into()
                .unwrap_or_default(),
            is_aborted: status.abort,
            is_paused_by_user: argo.spec.paused,
            is_finishing: argo.spec.is_finishing(status),
            pause_ahead: argo.spec.pause_ahead(status),
            pause,
            plan: argo.spec.plan(annotation),
        })
    }

    /// Returns whether Argo is working toward a new release.
    pub(super) fn is_deploying(&self) -> bool {
        self.new.group != self.stable.group && !self.is_aborted
    }
}

impl Release {
    fn new(hash: &String, pods: &[&Instance]) -> Self {
        let with_hash = || {
            pods.iter()
                .filter(|pod| pod.metadata.get(TEMPLATE_KEY) == Some(hash))
        };
        let group = with_hash()
            .map(|pod| &pod.group)
            .find(|group| !group.is_empty());
        Self {
            group: group.unwrap_or(hash).clone(),
            ready: with_hash()
                .filter(|pod| pod.status() == InstanceStatus::Ready)
                .count(),
        }
    }
}

/// Returns a workload's services and Pods. Terminating Pods are included in the Pod list, but
/// ignored when collecting the services.
fn workload_pods<'a>(
    origin: &InstanceOrigin,
    snapshot: &'a Snapshot,
) -> (BTreeSet<&'a str>, Vec<&'a Instance>) {
    let mut services = BTreeSet::new();
    let mut pods = Vec::new();
    for (service, set) in &snapshot.services {
        let in_workload = set
            .iter()
            .map(|member| &member.instance)
            .filter(|pod| pod.workload == origin.workload && pod.namespace == origin.namespace);
        for pod in in_workload.flat_map(|pod| &pod.instance) {
            if pod.status() != InstanceStatus::Draining {
                services.insert(service.as_str());
            }
            pods.push(pod);
        }
    }
    (services, pods)
}

pub(super) fn not_managed(problem: &str) -> Event {
    Event::warning(
        "NotManaged",
        format!(
            "Trimtab is not managing this Rollout: {problem}. Any rollout already in progress \
             will continue; see `trimtab rollout status`"
        ),
    )
}
