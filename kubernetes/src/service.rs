//! The Kubernetes Service fields that determine which Pods receive its traffic.
//!
//! As with Pods, other fields are skipped so that one unparsable Service can't fail the whole list.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;

use crate::pod::RunningPod;

/// Annotation that suppresses a Service's bypass Event and alarm when set to `true`.
const ALLOW_BYPASS: &str = "trimtab/allow-bypass";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceList {
    pub(crate) items: Vec<Service>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
    annotations: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Spec {
    selector: BTreeMap<String, String>,
    ports: Vec<ServicePort>,
}

impl Service {
    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    /// Returns whether the Service sends traffic to `pod` on any port and isn't annotated to allow
    /// bypass. The Pod must be in the Service's namespace.
    pub(crate) fn selects(&self, pod: &RunningPod) -> bool {
        let Spec { selector, ports } = &self.spec;
        let selects_pod = !selector.is_empty()
            && selector
                .iter()
                .all(|(key, value)| pod.labels.get(key) == Some(value));
        let annotation = self.metadata.annotations.get(ALLOW_BYPASS);
        let allows_bypass = annotation.is_some_and(|value| value == "true");

        selects_pod && !ports.is_empty() && !allows_bypass
    }

    /// Like [`Service::selects`], but only for `pod`'s registered port.
    pub(crate) fn reaches(&self, pod: &RunningPod) -> bool {
        let targets_registered_port = |port: &ServicePort| match &port.target_port {
            Some(IntOrString::String(name)) => pod.port_name.as_ref() == Some(name),
            Some(IntOrString::Int(number)) => *number == i32::from(pod.port),
            None => port.port == i32::from(pod.port),
        };
        self.selects(pod) && self.spec.ports.iter().any(targets_registered_port)
    }
}
