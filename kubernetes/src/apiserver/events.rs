//! Records Kubernetes Events. Names are deterministic, so multiple controllers never create
//! duplicates.

use std::time::Duration;

use k8s_openapi::api::core::v1::{self, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::json;

/// How often to rewrite an Event that still applies. Events expire an hour after their last update.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    pub(crate) is_warning: bool,
    /// A single CamelCase word.
    pub(crate) reason: &'static str,
    /// Deduplication key. Writing the same key to an object again replaces the Event's message.
    pub(crate) key: String,
    pub(crate) message: String,
}

impl Event {
    pub(crate) fn normal(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            is_warning: false,
            reason,
            key: reason.to_ascii_lowercase(),
            message: message.into(),
        }
    }

    pub(crate) fn warning(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            is_warning: true,
            ..Self::normal(reason, message)
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteOutcome {
    Created,
    Updated,
}

/// Creates or updates an Event.
pub(crate) async fn write(
    client: Client,
    object: ObjectReference,
    event: &Event,
) -> kube::Result<WriteOutcome> {
    let events = Api::namespaced(client, object.namespace.as_deref().unwrap_or_default());
    let name = format!(
        "{}.{}",
        object.uid.as_deref().unwrap_or_default(),
        event.key
    );

    let now = Time(Timestamp::now());
    let kind = if event.is_warning {
        "Warning"
    } else {
        "Normal"
    };
    let resource = v1::Event {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            ..ObjectMeta::default()
        },
        involved_object: object,
        type_: Some(kind.to_owned()),
        reason: Some(event.reason.to_owned()),
        message: Some(event.message.clone()),
        source: Some(EventSource {
            component: Some(env!("CARGO_PKG_NAME").to_owned()),
            host: None,
        }),
        count: Some(1),
        first_timestamp: Some(now.clone()),
        last_timestamp: Some(now.clone()),
        ..v1::Event::default()
    };

    match events.create(&PostParams::default(), &resource).await {
        Ok(_) => Ok(WriteOutcome::Created),
        Err(kube::Error::Api(status)) if status.is_already_exists() => {
            let patch = Patch::Merge(json!({ "message": event.message, "lastTimestamp": now }));
            events.patch(&name, &PatchParams::default(), &patch).await?;
            Ok(WriteOutcome::Updated)
        }
        Err(error) => Err(error),
    }
}
