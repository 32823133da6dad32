//! Opens readiness gates and creates Events.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::apiserver::describe;
use crate::apiserver::events::{self, Event, REFRESH_INTERVAL, WriteOutcome};
use crate::pod::health::READINESS_GATE;
use crate::pod::object::Pod;
use crate::pod::{PodRef, Warning};

const CONCURRENT_WRITES_MAX: usize = 8;

/// Exponential backoff bounds for failed writes.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The API server writes that should be performed, in batches that can be replaced independently.
///
/// Pod warnings have one batch per namespace. Readiness gates and registry rejections have one
/// batch per service.
pub(crate) type DesiredWrites = BTreeMap<String, Vec<Write>>;

/// An idempotent API server request.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Write {
    OpenGate(PodRef),
    Warn(PodRef, Warning),
}

#[derive(Debug, Clone, Copy)]
enum Progress {
    New,
    Failed { at: Instant, backoff: Duration },
    Done { at: Instant },
}

/// Performs each write for as long as it remains in `desired`. Failed writes are retried with
/// backoff, and successful writes are repeated periodically.
pub(crate) async fn reconcile(client: Client, mut desired: watch::Receiver<DesiredWrites>) {
    let mut writes = HashMap::new();
    loop {
        let previous = std::mem::take(&mut writes);
        let mut attempts = Vec::new();
        for write in desired.borrow_and_update().values().flatten() {
            let progress = previous.get(write).copied().unwrap_or(Progress::New);
            writes.insert(write.clone(), progress);

            let backoff = match progress {
                Progress::New => None,
                Progress::Done { at } if at.elapsed() >= REFRESH_INTERVAL => None,
                Progress::Failed { at, backoff } if at.elapsed() >= backoff => Some(backoff),
                Progress::Failed { .. } | Progress::Done { .. } => continue,
            };
            attempts.push(attempt_write(client.clone(), write.clone(), backoff));
        }

        let attempts = stream::iter(attempts).buffer_unordered(CONCURRENT_WRITES_MAX);
        writes.extend(attempts.collect::<Vec<_>>().await);

        if let Ok(Err(_stopping)) = timeout(BACKOFF_MIN, desired.changed()).await {
            return;
        }
    }
}

/// Attempts a write. To avoid log spam, a failure is only logged on the first attempt, when
/// `last_backoff` is `None`.
async fn attempt_write(
    client: Client,
    write: Write,
    last_backoff: Option<Duration>,
) -> (Write, Progress) {
    let result = match &write {
        Write::OpenGate(pod) => open_gate(client, pod).await,
        Write::Warn(pod, warning) => record_warning(client, pod, warning).await,
    };
    let error = match result {
        Ok(()) => return (write, Progress::Done { at: Instant::now() }),
        // The Pod or its namespace is gone, so a retry cannot succeed.
        Err(kube::Error::Api(status)) if status.is_not_found() => {
            return (write, Progress::Done { at: Instant::now() });
        }
        Err(error) => describe(&error),
    };

    if last_backoff.is_none() {
        match &write {
            Write::OpenGate(pod) => tracing::warn!(%pod, "failed to open readiness gate: {error}"),
            Write::Warn(pod, Warning { message, .. }) => {
                tracing::warn!(%pod, "failed to create Event {message:?}: {error}");
            }
        }
    }

    let backoff = last_backoff.map_or(BACKOFF_MIN, |backoff| (backoff * 2).min(BACKOFF_MAX));
    let at = Instant::now();
    (write, Progress::Failed { at, backoff })
}

async fn open_gate(client: Client, pod: &PodRef) -> kube::Result<()> {
    // UIDs are immutable, so including one makes the patch fail if the Pod has been recreated.
    let patch = Patch::Strategic(json!({
        "metadata": { "uid": pod.uid },
        "status": { "conditions": [{
            "type": READINESS_GATE,
            "status": "True",
            "lastTransitionTime": Time(Timestamp::now()),
        }] },
    }));

    let pods = Api::<Pod>::namespaced(client, &pod.namespace);
    let params = PatchParams::default();
    pods.patch_status(&pod.name, &params, &patch).await?;
    tracing::info!(%pod, "registered; opened the readiness gate");
    Ok(())
}

async fn record_warning(client: Client, pod: &PodRef, warning: &Warning) -> kube::Result<()> {
    let object = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Pod".to_owned()),
        namespace: Some(pod.namespace.clone()),
        name: Some(pod.name.clone()),
        uid: Some(pod.uid.clone()),
        ..ObjectReference::default()
    };

    let Warning { reason, message } = warning;
    let outcome = events::write(client, object, &Event::warning(reason, message)).await?;
    if outcome == WriteOutcome::Created {
        tracing::warn!(%pod, "{message}");
    }
    Ok(())
}
