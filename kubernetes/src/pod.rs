//! Converts Pods to instances, with warnings for any that are misconfigured.
//!
//! `object` deserializes a Pod, `settings` validates its labels and annotations, and `health`
//! derives the instance's status.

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

/// Maximum length of a Pod name, workload name or instance ID.
const NAME_BYTES_MAX: usize = 253;

/// How many characters of the Pod's UID to include in its instance ID.
const UID_CHARACTERS: usize = 8;

/// Container state reasons longer than this aren't reported.
const REASON_BYTES_MAX: usize = 32;

const ROLLOUT_LABEL: &str = "rollouts-pod-template-hash";

/// Template hash labels set by Rollouts, Deployments, and StatefulSets or DaemonSets, respectively.
const TEMPLATE_LABELS: [&str; 3] = [
    ROLLOUT_LABEL,
    "pod-template-hash",
    "controller-revision-hash",
];

/// Identifies a Pod. Includes the UID because names can be reused.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PodRef {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

/// The contents of a Warning Event.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Warning {
    /// A single CamelCase word. Each Pod has at most one Event per reason.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

/// The state that the sync controller keeps for each Pod.
#[derive(Debug)]
pub(crate) struct PodSummary {
    pub(crate) pod: PodRef,
    pub(crate) warnings: Vec<Warning>,
    /// The Pod's instance. `None` if the Pod has no IP, has terminated, lacks a valid service label
    /// or belongs to a Job.
    pub(crate) running: Option<RunningPod>,
}

/// A Pod that qualifies as an instance.
#[derive(Debug)]
pub(crate) struct RunningPod {
    pub(crate) service: String,
    pub(crate) created: Option<Timestamp>,
    pub(crate) node: Option<String>,
    pub(crate) labels: BTreeMap<String, String>,
    /// The port that callers connect to, or 0 if the Pod's settings are invalid.
    pub(crate) port: u16,
    pub(crate) port_name: Option<String>,
    /// Whether the Pod is still waiting on [`READINESS_GATE`].
    pub(crate) is_gate_closed: bool,
    health: Health,
    /// The instance, excluding its zone and status because they can change without a Pod update.
    source_instance: SourceInstance,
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
            _ if is_job => (None, vec![job_pod_warning()]),
            Ok(settings) => (
                RunningPod::from_pod(pod, &reference, settings),
                spec_warnings(pod),
            ),
            Err(warning) => (
                Settings::service_only(pod)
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
        if let Some(template) = template {
            settings.metadata.insert(TEMPLATE_KEY.to_owned(), template);
        }
        if let Some(problem) = container_error(pod) {
            settings.metadata.insert(PROBLEM_KEY.to_owned(), problem);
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
            source_instance: SourceInstance {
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

    /// Uses the template hash as the group if the Pod belongs to a Rollout and has no group label.
    pub(crate) fn group_by_template(&mut self) {
        if let (Some(hash), Some(instance)) = (
            self.labels.get(ROLLOUT_LABEL),
            &mut self.source_instance.instance,
        ) && !self.labels.contains_key(settings::GROUP)
        {
            instance.group.clone_from(hash);
        }
    }

    pub(crate) fn group(&self) -> &str {
        self.source_instance
            .instance
            .as_ref()
            .map_or("", |instance| &instance.group)
    }

    /// Returns the Pod's workload and template hash.
    pub(crate) fn template(&self) -> Option<(&str, &str)> {
        let hash = self
            .source_instance
            .instance
            .as_ref()?
            .metadata
            .get(TEMPLATE_KEY)?;
        Some((&self.source_instance.workload, hash))
    }

    /// Returns the instance with its zone and current status filled in.
    pub(crate) fn instance(&self, zone: &str, now: Timestamp) -> SourceInstance {
        let mut source_instance = self.source_instance.clone();
        if let Some(instance) = &mut source_instance.instance {
            instance.zone = zone.to_owned();
            instance.set_status(self.health.at(now));
        }
        source_instance
    }
}

/// Describes the first failing container, such as `CrashLoopBackOff after OOMKilled`. Ignores
/// routine startup and exit reasons.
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
            && reason.len() <= REASON_BYTES_MAX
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

/// Returns the Pod's most recent container exit.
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

/// Builds an instance ID from the Pod's name and a UID prefix. The name alone isn't unique, because
/// StatefulSets reuse names.
fn instance_id(pod: &PodRef) -> String {
    let name = pod.name.chars().take(NAME_BYTES_MAX - UID_CHARACTERS - 1);
    let uid = pod.uid.chars().filter(char::is_ascii_alphanumeric);
    name.chain(['-']).chain(uid.take(UID_CHARACTERS)).collect()
}

/// Returns the workload that owns the Pod, in kubectl's `kind/name` format.
fn workload(pod: &Pod) -> Option<String> {
    let mut owners = pod.owner_references().iter();
    let owner = owners.find(|owner| owner.controller == Some(true))?;

    // Rollouts and Deployments own their Pods through a ReplicaSet named `<parent>-<hash>`.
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

    // The API server doesn't validate owner names, and operators paste this value into a shell, so
    // reject unsafe characters.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-".contains(&byte);
    let is_valid = name.len() <= NAME_BYTES_MAX && name.bytes().all(is_plain);
    (is_valid && settings::is_name(&kind)).then(|| format!("{kind}/{name}"))
}

fn job_pod_warning() -> Warning {
    Warning {
        reason: "OwnedByJob",
        message: "Not registered: Job Pods do not serve traffic. Remove the trimtab/service label"
            .to_owned(),
    }
}

/// Returns warnings for missing settings that can cause failed requests during a rolling update.
fn spec_warnings(pod: &Pod) -> Vec<Warning> {
    let mut warnings = Vec::new();
    if !health::has_gate(pod) {
        warnings.push(Warning {
            reason: "NoReadinessGate",
            message: format!(
                "No readiness gate, so a rolling update can stop old Pods before the new ones \
                 are registered. Add to the Pod spec: readinessGates: [{{conditionType: \
                 {READINESS_GATE}}}]"
            ),
        });
    }

    let has_pre_stop = |container: &Container| container.lifecycle.pre_stop.is_some();
    if !pod.spec.containers.iter().any(has_pre_stop) {
        warnings.push(Warning {
            reason: "NoPreStopHook",
            message: "No preStop hook, so this Pod can stop while callers are still sending it \
                 requests. Add to the container: lifecycle: {preStop: {sleep: {seconds: 5}}}"
                .to_owned(),
        });
    }

    warnings
}

#[cfg(test)]
pub(crate) mod tests;
