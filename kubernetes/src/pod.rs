//! Converts a Pod to an instance, or to the reason why it is none.

pub(crate) mod health;
pub(crate) mod object;
pub(crate) mod settings;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::SystemTime;

use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use trimtab_proto::pod_metadata::{PROBLEM_KEY, TEMPLATE_KEY};
use trimtab_proto::v1::{Instance, ProcessExit, SourceInstance};

use crate::pod::health::{Health, READINESS_GATE};
use crate::pod::object::{Container, Pod};
use crate::pod::settings::Settings;

/// The maximum length of the name of a Pod or a workload, and of an instance id.
const NAME_BYTES_MAX: usize = 253;

/// The number of characters of the UID in an instance id.
const UID_CHARACTERS: usize = 8;

const ROLLOUT_LABEL: &str = "rollouts-pod-template-hash";

/// The labels with the hash of the template: that of a Rollout, that of a Deployment, and that of a
/// StatefulSet or DaemonSet.
const TEMPLATE_LABELS: [&str; 3] = [
    ROLLOUT_LABEL,
    "pod-template-hash",
    "controller-revision-hash",
];

/// Identifies a Pod. A later Pod can have the same name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PodRef {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

/// The contents of a Warning Event.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Warning {
    /// One word. A Pod gets one Event for each reason.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

/// The part of a Pod that the sync keeps.
#[derive(Debug)]
pub(crate) struct PodSummary {
    pub(crate) pod: PodRef,
    pub(crate) warnings: Vec<Warning>,
    /// The instance of the Pod. `None` if the Pod has no address, has ended, names no valid
    /// service, or belongs to a Job.
    pub(crate) running: Option<RunningPod>,
}

/// A Pod that is an instance.
#[derive(Debug)]
pub(crate) struct RunningPod {
    pub(crate) service: String,
    pub(crate) created: Option<Timestamp>,
    pub(crate) node: Option<String>,
    pub(crate) labels: BTreeMap<String, String>,
    /// The port for callers. It is 0 if the settings of the Pod are invalid.
    pub(crate) port: u16,
    pub(crate) port_name: Option<String>,
    /// Whether the Pod has the gate [`READINESS_GATE`], and the gate is not open.
    pub(crate) is_gate_closed: bool,
    health: Health,
    /// The instance without its zone and status, which can change without an update of the Pod.
    instance: SourceInstance,
}

impl fmt::Display for PodRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl PodSummary {
    pub(crate) fn from_pod(pod: &Pod) -> Self {
        let reference = PodRef {
            namespace: pod.namespace().unwrap_or_default(),
            name: pod.name_any(),
            uid: pod.uid().unwrap_or_default(),
        };

        let is_job = pod
            .owner_references()
            .iter()
            .any(|owner| owner.kind == "Job");
        let (running, warnings) = match Settings::from_pod(pod) {
            _ if health::has_terminated(pod) => (None, Vec::new()),
            _ if is_job => (None, vec![owned_by_job()]),
            Ok(settings) => (
                RunningPod::from_pod(pod, &reference, settings),
                spec_warnings(pod),
            ),
            Err(warning) => (
                Settings::unknown(pod)
                    .and_then(|settings| RunningPod::from_pod(pod, &reference, settings)),
                vec![warning],
            ),
        };

        Self {
            pod: reference,
            warnings,
            running,
        }
    }
}

impl RunningPod {
    /// Returns `None` if the Pod has no valid address.
    fn from_pod(pod: &Pod, reference: &PodRef, mut settings: Settings) -> Option<Self> {
        let ip: IpAddr = pod.status.pod_ip.parse().ok()?;

        let template = TEMPLATE_LABELS
            .iter()
            .find_map(|label| pod.labels().get(*label))
            .cloned();
        for (key, value) in [
            (TEMPLATE_KEY, template),
            (PROBLEM_KEY, container_error(pod)),
        ] {
            if let Some(value) = value {
                settings.metadata.insert(key.to_owned(), value);
            }
        }

        let instance = Instance {
            id: instance_id(reference),
            group: settings.group,
            address: SocketAddr::new(ip, settings.port).to_string(),
            capacity: settings.capacity,
            metadata: settings.metadata,
            ..Instance::default()
        };
        Some(Self {
            service: settings.service,
            created: pod.metadata.created.0,
            node: pod.spec.node_name.clone(),
            labels: pod.labels().clone(),
            port: settings.port,
            port_name: settings::port_name(pod, settings.port),
            is_gate_closed: health::has_gate(pod) && !health::is_true(pod, READINESS_GATE),
            health: Health::from_pod(pod),
            instance: SourceInstance {
                instance: Some(instance),
                namespace: reference.namespace.clone(),
                workload: workload(pod).unwrap_or_else(|| format!("pod/{}", reference.name)),
                tls: settings.serves_tls,
                last_exit: last_exit(pod),
                reason: health::reason(pod, container_error(pod)),
                keep_attributes: settings.port == 0,
            },
        })
    }

    /// If the Pod belongs to a Rollout and has no group label, makes the hash of its template its
    /// group.
    pub(crate) fn group_by_template(&mut self) {
        if let (Some(hash), Some(instance)) =
            (self.labels.get(ROLLOUT_LABEL), &mut self.instance.instance)
            && !self.labels.contains_key(settings::GROUP)
        {
            instance.group.clone_from(hash);
        }
    }

    pub(crate) fn group(&self) -> &str {
        self.instance
            .instance
            .as_ref()
            .map_or("", |instance| &instance.group)
    }

    /// The workload of the Pod, and the hash of its template.
    pub(crate) fn template(&self) -> Option<(&str, &str)> {
        let hash = self
            .instance
            .instance
            .as_ref()?
            .metadata
            .get(TEMPLATE_KEY)?;
        Some((&self.instance.workload, hash))
    }

    /// The instance, in the zone of its Node.
    pub(crate) fn instance(&self, zone: &str, now: Timestamp) -> SourceInstance {
        let mut complete = self.instance.clone();
        if let Some(instance) = &mut complete.instance {
            instance.zone = zone.to_owned();
            instance.set_status(self.health.at(now));
        }
        complete
    }
}

/// Why a container waits, and why it has ended last. Reasons that each start or exit has are left
/// out.
fn container_error(pod: &Pod) -> Option<String> {
    const ROUTINE_REASONS: [&str; 5] = [
        "",
        "ContainerCreating",
        "PodInitializing",
        "Completed",
        "Error",
    ];
    let is_notable = |reason: &&str| {
        !ROUTINE_REASONS.contains(reason)
            && reason.len() <= 32
            && reason.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };

    pod.status.container_statuses.iter().find_map(|status| {
        let reasons = [
            &status.state.waiting.reason,
            &status.state.terminated.reason,
            &status.last_state.terminated.reason,
        ];
        let mut reasons: Vec<&str> = reasons
            .into_iter()
            .map(String::as_str)
            .filter(is_notable)
            .collect();
        reasons.dedup();
        (!reasons.is_empty()).then(|| reasons.join(" after "))
    })
}

/// The last end of any container of the Pod.
fn last_exit(pod: &Pod) -> Option<ProcessExit> {
    let containers = pod.status.container_statuses.iter();
    let terminations =
        containers.flat_map(|status| [&status.state.terminated, &status.last_state.terminated]);
    let (at, code) = terminations
        .filter_map(|termination| Some((termination.finished_at.0?, termination.exit_code)))
        .max()?;
    Some(ProcessExit {
        at: Some(SystemTime::from(at).into()),
        code: code.cast_unsigned(),
    })
}

/// The id of a Pod's instance: the name of the Pod and the start of its UID. The name alone is not
/// unique, because a StatefulSet reuses names.
fn instance_id(pod: &PodRef) -> String {
    let name = pod.name.chars().take(NAME_BYTES_MAX - UID_CHARACTERS - 1);
    let uid = pod.uid.chars().filter(char::is_ascii_alphanumeric);
    name.chain(['-']).chain(uid.take(UID_CHARACTERS)).collect()
}

/// The controller of the Pod, as `kubectl` names it.
fn workload(pod: &Pod) -> Option<String> {
    let mut owners = pod.owner_references().iter();
    let owner = owners.find(|owner| owner.controller == Some(true))?;

    // A Rollout or a Deployment owns its Pods through a ReplicaSet. The name of the ReplicaSet is
    // the name of that parent, a dash and the hash of the template.
    let parents = [
        ("rollout", ROLLOUT_LABEL),
        ("deployment", "pod-template-hash"),
    ];
    let parent = parents.into_iter().find_map(|(kind, label)| {
        let name = owner.name.strip_suffix(pod.labels().get(label)?.as_str())?;
        Some((kind.to_owned(), name.strip_suffix('-')?))
    });
    let (kind, name) = match parent {
        Some(parent) if owner.kind == "ReplicaSet" => parent,
        _ => (owner.kind.to_ascii_lowercase(), owner.name.as_str()),
    };

    // The apiserver accepts any text as the name of an owner, and operators copy the result into a
    // shell. So a name with other characters is left out.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-".contains(&byte);
    let is_valid = name.len() <= NAME_BYTES_MAX && name.bytes().all(is_plain);
    (is_valid && settings::is_name(&kind)).then(|| format!("{kind}/{name}"))
}

fn owned_by_job() -> Warning {
    Warning {
        reason: "OwnedByJob",
        message: "Not registered: the Pod of a Job serves no calls. Remove its label \
                  trimtab/service"
            .to_owned(),
    }
}

/// What the Pod lacks for a rolling update without failed calls.
fn spec_warnings(pod: &Pod) -> Vec<Warning> {
    let mut warnings = Vec::new();
    if !health::has_gate(pod) {
        warnings.push(Warning {
            reason: "NoReadinessGate",
            message: format!(
                "A rolling update can stop the old Pods before Trimtab knows the new ones. Add to \
                 the Pod's spec: readinessGates: [{{conditionType: {READINESS_GATE}}}]"
            ),
        });
    }

    let has_pre_stop = |container: &Container| container.lifecycle.pre_stop.is_some();
    if !pod.spec.containers.iter().any(has_pre_stop) {
        warnings.push(Warning {
            reason: "NoPreStopHook",
            message: "Calls can fail when this Pod stops, because callers need a moment to leave \
                      it. Add to the container: lifecycle: {preStop: {sleep: {seconds: 5}}}"
                .to_owned(),
        });
    }

    warnings
}

#[cfg(test)]
pub(crate) mod tests;
