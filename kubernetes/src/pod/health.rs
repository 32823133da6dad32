//! Derives the status of an instance from the conditions of its Pod.
//!
//! | Pod | instance |
//! |---|---|
//! | has `deletionTimestamp` | DRAINING |
//! | `ContainersReady` or another gate is false | STARTING |
//! | `Ready` is true, or the kubelet says that it is false because of gates | READY |
//! | `Ready` is false for another reason: the control plane has lost the node | SUSPECT |
//!
//! The Pods of a lost node are often healthy. So they must stay available as a last resort.

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use trimtab_proto::v1::InstanceStatus;

use crate::pod::object::{Condition, ContainerStatus, Pod};

/// The readiness gate that the sync opens.
pub(crate) const READINESS_GATE: &str = "trimtab/registered";

const READY: &str = "Ready";
const CONTAINERS_READY: &str = "ContainersReady";

/// The reason of `Ready` from the moment when the containers are ready until the kubelet has seen
/// that all gates are open. That can be seconds after they opened.
const GATES_NOT_READY: &str = "ReadinessGatesNotReady";

/// The time for the first readiness probe of a kubelet that has returned: three default periods.
const FIRST_PROBE_TIMEOUT: SignedDuration = SignedDuration::from_secs(30);

/// The status of an instance until its Pod changes.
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

/// Why the instance is not READY. Empty if it is. `problem` is what the kubelet says about a
/// container that does not run.
pub(super) fn reason(pod: &Pod, problem: Option<String>) -> String {
    let is_running = |container: &ContainerStatus| container.state.running.started_at.0.is_some();
    let containers = &pod.status.container_statuses;
    match Health::from_pod(pod) {
        Health::Constant(InstanceStatus::Ready) => String::new(),
        Health::Constant(InstanceStatus::Draining) => "its Pod is being deleted".to_owned(),
        Health::Constant(InstanceStatus::Suspect) => {
            "Kubernetes has no contact with its node".to_owned()
        }
        _ if is_true(pod, CONTAINERS_READY) => format!(
            "the readiness gate {} is not open",
            closed_gate(pod).unwrap_or_default()
        ),
        _ if !containers.is_empty() && containers.iter().all(is_running) => {
            "a container does not pass its readiness or startup probe".to_owned()
        }
        _ => problem.unwrap_or_else(|| "a container does not run".to_owned()),
    }
}

/// A gate of another controller that is not open.
fn closed_gate(pod: &Pod) -> Option<&str> {
    gates(pod).find(|gate| *gate != READINESS_GATE && !is_true(pod, gate))
}

/// The time by which a kubelet that has returned must have probed the Pod. `None` if the containers
/// are not ready for another reason.
///
/// A kubelet that has restarted reports running containers as not ready, until it has probed them.
/// If its node was lost, `Ready` became false before that, while the same containers ran. A failed
/// probe changes both conditions at once.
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

/// Whether all containers have ended for good. Another Pod may have the address already.
pub(super) fn has_terminated(pod: &Pod) -> bool {
    matches!(pod.status.phase.as_str(), "Succeeded" | "Failed")
}

/// Whether the Pod has the gate [`READINESS_GATE`].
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
