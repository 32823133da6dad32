//! Exposes instances as targets for Prometheus HTTP service discovery (`http_sd`).

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize, Serializer};
use tonic::Status;
use trimtab_registry::instance::Instance;
use trimtab_registry::name::ServiceName;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use crate::api::Components;
use crate::api::http::extract::Query;
use crate::api::http::metrics::label;
use crate::convert;
use crate::errors::from_invalid;
use crate::net::admission::http_error::HttpError;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TargetsQuery {
    service: Option<String>,
}

/// Serializes one instance at a time, because there can be a million.
struct Targets<'a>(Vec<&'a Service>);

#[derive(Serialize)]
struct TargetGroup<'a> {
    targets: [&'a str; 1],
    labels: BTreeMap<String, String>,
}

/// Lists scrape targets, or fails if the list might be incomplete. An error is safer than a partial
/// list, because Prometheus then keeps its existing targets.
pub(crate) async fn get(
    State(components): State<Components>,
    Query(query): Query<TargetsQuery>,
) -> Result<Response, HttpError> {
    let service_filter = query
        .service
        .as_deref()
        .map(ServiceName::parse)
        .transpose()
        .map_err(from_invalid)?;

    components.cluster.require_serving()?;
    components.cluster.require_settled()?;
    if components.cluster.possibly_stale() {
        let message = "replica has no leader, so its targets may be stale; try another replica";
        return Err(Status::unavailable(message).into());
    }

    let respond = move |registry: &Registry| {
        let services = match &service_filter {
            Some(name) => registry.service(name).into_iter().collect(),
            None => registry.services().collect(),
        };
        Json(Targets(services)).into_response()
    };
    Ok(components
        .cluster
        .raft
        .read(respond)
        .await
        .map_err(Status::from)?)
}

impl Serialize for Targets<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().flat_map(|service| {
            // Remote instances are scraped by their own region's Prometheus.
            let local = service
                .instances()
                .filter(|instance| !instance.group().is_remote());
            local.map(|instance| TargetGroup {
                targets: [instance.address().as_str()],
                labels: labels(service, instance),
            })
        }))
    }
}

fn labels(service: &Service, instance: &Instance) -> BTreeMap<String, String> {
    let instance = convert::instance(instance);
    let status = label(instance.status().as_str_name(), "INSTANCE_STATUS_");
    let fields = [
        ("service", service.name().to_string()),
        ("group", instance.group),
        ("instance_id", instance.id),
        ("zone", instance.zone),
        ("status", status),
        ("tls", (!instance.tls_identity.is_empty()).to_string()),
    ]
    .map(|(name, value)| (format!("__meta_trimtab_{name}"), value));

    let metadata = instance.metadata.into_iter().map(|(key, value)| {
        let key = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        (format!("__meta_trimtab_metadata_{key}"), value)
    });
    fields.into_iter().chain(metadata).collect()
}
