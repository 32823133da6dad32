//! Derives an instance's status from its Pod's conditions.
//!
//! | Pod | Instance |
//! |---|---|
//! | `deletionTimestamp` is set | DRAINING |
//! | `ContainersReady` or another controller's readiness gate is false | STARTING |
//! | `Ready` is true, or false only because of readiness gates | READY |
//! | `Ready` is false for any other reason, meaning that the node is unreachable | SUSPECT |
//!
//! Pods on an unreachable node are often still healthy, so they remain available as a last resort.

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use trimtab_proto::v1::InstanceStatus;

use crate::pod::object::{Condition, ContainerStatus, Pod};

/// The readiness gate that the sync controller opens.
pub(crate) const READINESS_GATE: &str = "trimtab/registered";

const READY: &str = "Ready";
const CONTAINERS_READY: &str = "ContainersReady";

/// The `Ready` condition's reason when the containers are ready but the kubelet hasn't yet seen
/// every gate open. The kubelet can lag by several seconds.
const GATES_NOT_READY: &str = "ReadinessGatesNotReady";

/// How long a restarted kubelet has to run its first readiness probe (three default probe periods).
const FIRST_PROBE_TIMEOUT: SignedDuration = SignedDuration::from_secs(30);

/// An instance's status, valid until its Pod next changes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Health {
    Constant(InstanceStatus),
    /// The instance is SUSPECT until this time, and STARTING afterwards.
    SuspectUntil(Timestamp),
}

impl Health {
    pub(super) fn from_pod(pod: &Pod) -> Self {
        let reason = condition(pod, READY).and_then(|ready| ready.reason.as_deref());
        let status = if pod.metadata.is_being_deleted {
            InstanceStatus::Draining
        } else if closed_gate(pod).is_some() {
            InstanceStatus::Starting
        } else if !is_true(pod, CONTAINERS_READY) {
            let starting = Self::Constant(InstanceStatus::Starting);
            return first_probe_deadline(pod).map_or(starting, Self::SuspectUntil);
        } else if is_true(pod, READY) || reason == Some(GATES_NOT_READY) {
            InstanceStatus::Ready
        } else {
            InstanceStatus::Suspect
        };
        Self::Constant(status)
    }

    pub(super) fn at(self, now: Timestamp) -> InstanceStatus {
        match self {
            Self::Constant(status) => status,
            Self::SuspectUntil(end) if now < end => InstanceStatus::Suspect,
            Self::SuspectUntil(_) => InstanceStatus::Starting,
        }
    }
}

/// Returns why the instance isn't READY, or an empty string if it is.
///
/// `problem` is the kubelet's explanation for a container that isn't running.
pub(super) fn reason(pod: &Pod, problem: Option<String>) -> String {
    let is_running = |container: &ContainerStatus| container.state.running.started_at.0.is_some();
    let containers = &pod.status.container_statuses;
    match Health::from_pod(pod) {
        Health::Constant(InstanceStatus::Ready) => String::new(),
        Health::Constant(InstanceStatus::Draining) => "its Pod is being deleted".to_owned(),
        Health::Constant(InstanceStatus::Suspect) => {
            "Kubernetes has lost contact with its node".to_owned()
        }
        _ if is_true(pod, CONTAINERS_READY) => format!(
            "the readiness gate {} is not open",
            closed_gate(pod).unwrap_or_default()
        ),
        _ if !containers.is_empty() && containers.iter().all(is_running) => {
            "a container is failing its readiness or startup probe".to_owned()
        }
        _ => problem.unwrap_or_else(|| "a container is not running".to_owned()),
    }
}

/// Returns the first closed readiness gate that belongs to another controller.
fn closed_gate(pod: &Pod) -> Option<&str> {
    gates(pod).find(|gate| *gate != READINESS_GATE && !is_true(pod, gate))
}

/// Returns the deadline for a restarted kubelet to probe the Pod, or `None` if the containers are
/// unready for another reason.
///
/// A restarted kubelet reports running containers as unready until it has probed them. The
/// conditions' timestamps distinguish this case from a failed probe. After a node outage, `Ready`
/// turns false before `ContainersReady` does, and the same containers keep running. A failed probe
/// changes both conditions at once.
fn first_probe_deadline(pod: &Pod) -> Option<Timestamp> {
    let since = |kind| condition(pod, kind)?.last_transition_time.0;
    let lost_at = since(READY)?;
    let returned_at = since(CONTAINERS_READY)?;

    let started = |container: &ContainerStatus| container.state.running.started_at.0;
    let mut containers = pod.status.container_statuses.iter();
    let kept_running = containers.all(|c| started(c).is_some_and(|started| started < lost_at));

    let due = returned_at.checked_add(FIRST_PROBE_TIMEOUT).ok()?;
    (lost_at < returned_at && kept_running).then_some(due)
}

/// Returns whether the Pod is in a terminal phase, in which case its IP may already be reused.
pub(super) fn has_terminated(pod: &Pod) -> bool {
    matches!(pod.status.phase.as_str(), "Succeeded" | "Failed")
}

/// Returns whether the Pod declares [`READINESS_GATE`].
pub(super) fn has_gate(pod: &Pod) -> bool {
    gates(pod).any(|gate| gate == READINESS_GATE)
}

pub(super) fn is_true(pod: &Pod, kind: &str) -> bool {
    condition(pod, kind).is_some_and(|condition| condition.status == "True")
}

fn gates(pod: &Pod) -> impl Iterator<Item = &str> {
    let gates = pod.spec.readiness_gates.iter();
    gates.map(|gate| gate.condition_type.as_str())
}

fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a Condition> {
    let mut conditions = pod.status.conditions.iter();
    conditions.find(|condition| condition.kind == kind)
}
