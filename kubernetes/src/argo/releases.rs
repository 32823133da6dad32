//! Finds the service and the groups of a Rollout by its Pods (pure).

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt;
use trimtab_admin::rollout::Plan;
use trimtab_proto::pod_metadata::TEMPLATE_KEY;
use trimtab_proto::v1::{Instance, InstanceOrigin, InstanceStatus};

use crate::apiserver::events::Event;
use crate::argo::object::{ANNOTATION, ArgoRollout};
use crate::inventory::Snapshot;

/// What Kubernetes knows about one Rollout.
#[derive(Debug)]
pub(super) struct Releases {
    pub(super) service: String,
    /// Of its own Pods.
    pub(super) origin: InstanceOrigin,
    pub(super) stable: Release,
    /// Equal to `stable` between two releases.
    pub(super) new: Release,
    /// The hash of the Pod template of each group that still has Pods of this Rollout.
    pub(super) hashes: BTreeMap<String, String>,
    pub(super) replicas: usize,
    pub(super) is_aborted: bool,
    pub(super) is_paused_by_user: bool,
    /// The pause is over, and `new` is not stable yet.
    pub(super) is_finishing: bool,
    /// Names the pause in which Argo waits for a verdict. It becomes the reason of the rollout.
    pub(super) pause: Option<String>,
    pub(super) plan: Result<Plan, String>,
}

/// The Pods of one template.
#[derive(Debug, Clone)]
pub(super) struct Release {
    pub(super) group: String,
    pub(super) ready: usize,
}

impl Releases {
    /// # Errors
    /// The sync does not follow this Rollout. There is an Event if a person must act.
    pub(super) fn of(
        argo: &ArgoRollout,
        source: &str,
        snapshot: &Snapshot,
    ) -> Result<Self, Option<Event>> {
        let origin = InstanceOrigin {
            source: source.to_owned(),
            namespace: argo.namespace().unwrap_or_default(),
            workload: format!("rollout/{}", argo.name_any()),
        };
        let is_listed = snapshot
            .namespaces
            .get(&origin.namespace)
            .is_some_and(String::is_empty);
        let status = argo
            .status
            .as_ref()
            .filter(|status| is_listed && !status.stable_hash.is_empty())
            .ok_or(None)?;
        let (services, pods) = pods_of(&origin, snapshot);
        let [stable, new] =
            [&status.stable_hash, &status.new_hash].map(|hash| Release::of(hash, &pods));
        let pause = status
            .waits_since()
            .map(|since| format!("Argo paused {} at {since}", status.new_hash));

        let Some(annotation) = argo.annotations().get(ANNOTATION) else {
            let problem = "it has no annotation trimtab/rollout, so its next release gets no \
                           weight. Add that, or give its Pods a fixed label trimtab/group";
            return Err(pods
                .iter()
                .any(|pod| pod.group == status.stable_hash)
                .then(|| not_followed(problem)));
        };
        let service = match Vec::from_iter(services).as_slice() {
            [] => {
                return Err(
                    pause.map(|_| not_followed("no running Pod has the label trimtab/service"))
                );
            }
            [_] if stable.group == new.group && status.stable_hash != status.new_hash => {
                return Err(Some(not_followed(
                    "both releases have the same label trimtab/group. Remove it",
                )));
            }
            [only] => (*only).to_owned(),
            several => {
                let problem = format!("its Pods belong to the services {}", several.join(" and "));
                return Err(Some(not_followed(&problem)));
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
            pause,
            plan: argo.spec.plan(annotation),
        })
    }
}

impl Release {
    fn of(hash: &String, pods: &[&Instance]) -> Self {
        let own = || {
            pods.iter()
                .filter(|pod| pod.metadata.get(TEMPLATE_KEY) == Some(hash))
        };
        let group = own().map(|pod| &pod.group).find(|group| !group.is_empty());
        Self {
            group: group.unwrap_or(hash).clone(),
            ready: own()
                .filter(|pod| pod.status() == InstanceStatus::Ready)
                .count(),
        }
    }
}

/// The Pods of a workload, and the services of those that do not terminate.
fn pods_of<'a>(
    origin: &InstanceOrigin,
    snapshot: &'a Snapshot,
) -> (BTreeSet<&'a str>, Vec<&'a Instance>) {
    let (mut services, mut pods) = (BTreeSet::new(), Vec::new());
    for (service, set) in &snapshot.services {
        let all = set.iter().map(|member| &member.instance);
        let own =
            all.filter(|pod| pod.workload == origin.workload && pod.namespace == origin.namespace);
        for pod in own.flat_map(|pod| &pod.instance) {
            services.extend((pod.status() != InstanceStatus::Draining).then_some(service.as_str()));
            pods.push(pod);
        }
    }
    (services, pods)
}

pub(super) fn not_followed(problem: &str) -> Event {
    Event::warning(
        "NotFollowed",
        format!(
            "The calls do not follow this Rollout: {problem}. A rollout that has started continues, see `trimtab rollout status`"
        ),
    )
}
