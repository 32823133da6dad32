//! Creates Pods and updates their status in place of a kubelet.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU8, Ordering};

use k8s_openapi::api::core::v1::{Event, Namespace, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::{Value, from_value, json};

use crate::fixture::wait_for;

const READINESS_GATE: &str = "trimtab/registered";

/// The Pods in one namespace, all scheduled on a Node with the same name as the namespace.
pub(crate) struct Pods {
    namespace: String,
    api: Api<Pod>,
    events: Api<Event>,
}

impl Pods {
    pub(crate) async fn in_new_namespace(client: Client, name: &str) -> Self {
        let namespace: Namespace = from_value(json!({ "metadata": { "name": name } })).expect("ok");
        let namespaces = Api::<Namespace>::all(client.clone());
        let created = namespaces.create(&PostParams::default(), &namespace).await;
        created.expect("a namespace");
        Self {
            namespace: name.to_owned(),
            api: Api::namespaced(client.clone(), name),
            events: Api::namespaced(client, name),
        }
    }

    /// Returns a Pod manifest for Deployment `SERVICE-GROUP`, following docs/start/kubernetes.md.
    pub(crate) fn manifest(&self, name: &str, service: &str, group: &str) -> Value {
        json!({
            "metadata": {
                "name": name,
                "labels": {
                    "trimtab/service": service, "trimtab/group": group, "pod-template-hash": "7d9f",
                },
                "ownerReferences": [{
                    "apiVersion": "apps/v1", "kind": "ReplicaSet", "controller": true,
                    "name": format!("{service}-{group}-7d9f"), "uid": "1",
                }],
            },
            "spec": {
                "nodeName": self.namespace,
                "readinessGates": [{ "conditionType": READINESS_GATE }],
                "containers": [{
                    "name": "app", "image": "app", "ports": [{ "containerPort": 1 }],
                    "lifecycle": { "preStop": { "sleep": { "seconds": 5 } } },
                }],
            },
        })
    }

    /// Creates a Pod and assigns it an IP address.
    pub(crate) async fn create(&self, manifest: Value, are_containers_ready: bool) {
        static NEXT_HOST: AtomicU8 = AtomicU8::new(1);
        let pod: Pod = from_value(manifest).expect("a Pod");
        let created = self.api.create(&PostParams::default(), &pod).await;
        let name = created.expect("created").metadata.name.expect("a name");
        let ip = Ipv4Addr::new(127, 1, 0, NEXT_HOST.fetch_add(1, Ordering::Relaxed));
        let conditions = before_ready(are_containers_ready);
        let status = json!({ "phase": "Running", "podIP": ip, "conditions": conditions });
        self.set_status(&name, status).await;
    }

    /// Creates a Pod whose containers are ready.
    pub(crate) async fn run(&self, name: &str, service: &str, group: &str) {
        self.create(self.manifest(name, service, group), true).await;
    }

    pub(crate) async fn set_containers_ready(&self, name: &str) {
        let status = json!({ "conditions": before_ready(true) });
        self.set_status(name, status).await;
    }

    /// Sets the `Ready` condition. The control plane sets it to false when a node is unreachable.
    pub(crate) async fn set_ready(&self, name: &str, is_ready: bool) {
        let status = json!({ "conditions": [condition("Ready", is_ready, None)] });
        self.set_status(name, status).await;
    }

    pub(crate) async fn set_status(&self, name: &str, status: Value) {
        let patch = Patch::Strategic(json!({ "status": status }));
        let params = PatchParams::default();
        let patched = self.api.patch_status(name, &params, &patch).await;
        patched.expect("patched");
    }

    /// Deletes a Pod. With a nonzero grace period, this only sets its `deletionTimestamp`.
    pub(crate) async fn delete(&self, name: &str, grace_seconds: u32) {
        let params = DeleteParams::default().grace_period(grace_seconds);
        self.api.delete(name, &params).await.expect("deleted");
    }

    pub(crate) async fn is_gate_open(&self, name: &str) -> bool {
        let status = self.api.get(name).await.expect("the Pod").status;
        let conditions = status.and_then(|status| status.conditions);
        let mut conditions = conditions.into_iter().flatten();
        conditions.any(|condition| condition.type_ == READINESS_GATE && condition.status == "True")
    }

    pub(crate) async fn wait_for_gate(&self, name: &str) {
        let is_open = async || self.is_gate_open(name).await;
        wait_for(&format!("the gate of {name}"), is_open, |is_open| *is_open).await;
    }

    pub(crate) async fn wait_for_event(&self, text: &str) {
        wait_for(
            text,
            async || self.events().await,
            |events| events.iter().any(|event| event.contains(text)),
        )
        .await;
    }

    /// Returns the namespace's Events as sorted `POD TYPE REASON: MESSAGE` lines.
    pub(crate) async fn events(&self) -> Vec<String> {
        let line = |event: Event| {
            let pod = event.involved_object.name;
            let fields = [pod, event.type_, event.reason, event.message];
            let [pod, kind, reason, message] = fields.map(Option::unwrap_or_default);
            format!("{pod} {kind} {reason}: {message}")
        };
        let events = self.events.list(&ListParams::default()).await;
        let mut lines = Vec::from_iter(events.expect("Events").into_iter().map(line));
        lines.sort();
        lines
    }
}

/// Returns a Pod's conditions before the kubelet has seen its readiness gate open.
fn before_ready(are_containers_ready: bool) -> [Value; 2] {
    let waits_for_containers = (!are_containers_ready).then_some("ContainersNotReady");
    let reason = waits_for_containers.or(Some("ReadinessGatesNotReady"));
    [
        condition(
            "ContainersReady",
            are_containers_ready,
            waits_for_containers,
        ),
        condition("Ready", false, reason),
    ]
}

fn condition(kind: &str, is_true: bool, reason: Option<&str>) -> Value {
    json!({ "type": kind, "status": if is_true { "True" } else { "False" }, "reason": reason })
}
