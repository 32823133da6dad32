//! Looks up and caches Node zones.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::apiserver::describe;

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// Timeout for looking up a Node's zone, after which its Pods are registered without one.
///
/// The timeout is generous because the zone cache is empty on startup. If a slow API server made
/// those first lookups time out, every instance would lose its zone.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const CONCURRENT_LOOKUPS_MAX: usize = 32;

const REFRESH_AFTER_SUCCESS: Duration = Duration::from_secs(600);
const REFRESH_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// A zone cache for the Nodes that host instances.
struct Zones {
    api: Api<Node>,
    nodes: HashMap<String, Entry>,
}

#[derive(Default)]
struct Entry {
    zone: String,
    /// When the next lookup is due, or `None` if it's due immediately.
    refresh_at: Option<Instant>,
}

struct NodeZone {
    node: String,
    zone: String,
}

/// Publishes each `desired` Node's zone, which is empty if the Node has no zone label or has never
/// been read successfully.
pub(super) async fn run(
    client: Client,
    mut desired: watch::Receiver<BTreeSet<String>>,
    published: watch::Sender<HashMap<String, String>>,
) {
    let mut zones = Zones {
        api: Api::all(client),
        nodes: HashMap::new(),
    };
    loop {
        let nodes = desired.borrow_and_update().clone();
        zones.refresh(nodes).await;
        published.send_replace(
            zones
                .nodes
                .iter()
                .map(|(node, entry)| (node.clone(), entry.zone.clone()))
                .collect(),
        );
        if let Ok(Err(_stopping)) = timeout(REFRESH_AFTER_FAILURE, desired.changed()).await {
            return;
        }
    }
}

impl Zones {
    /// Refreshes any of `nodes` that are due and evicts Nodes not in the set. A failed lookup keeps
    /// the cached zone.
    async fn refresh(&mut self, nodes: BTreeSet<String>) {
        let now = Instant::now();
        self.nodes.retain(|node, _| nodes.contains(node.as_str()));

        let mut lookups = Vec::new();
        for node in nodes {
            let entry = self.nodes.entry(node.clone()).or_default();
            if entry.refresh_at.is_none_or(|at| at <= now) {
                // Schedule a retry up front. A successful lookup overwrites it below.
                entry.refresh_at = Some(now + REFRESH_AFTER_FAILURE);
                lookups.push(look_up_zone(self.api.clone(), node));
            }
        }

        let mut missing = lookups.len();
        let mut failure = None;
        let mut lookups = stream::iter(lookups).buffer_unordered(CONCURRENT_LOOKUPS_MAX);
        while let Ok(Some(result)) = timeout_at(now + LOOKUP_TIMEOUT, lookups.next()).await {
            match result {
                Ok(NodeZone { node, zone }) => {
                    let refresh_at = Some(now + REFRESH_AFTER_SUCCESS);
                    self.nodes.insert(node, Entry { zone, refresh_at });
                    missing -= 1;
                }
                Err(error) => failure = Some(describe(&error)),
            }
        }

        if missing > 0 {
            let failure = failure.unwrap_or_else(|| format!("timed out after {LOOKUP_TIMEOUT:?}"));
            tracing::warn!(nodes = missing, "failed to look up Node zones: {failure}");
        }
    }
}

/// Returns a Node's name and zone, retrying on every error except 403 Forbidden.
async fn look_up_zone(api: Api<Node>, node: String) -> kube::Result<NodeZone> {
    let metadata = loop {
        match api.get_metadata_opt(&node).await {
            Ok(metadata) => break metadata,
            Err(kube::Error::Api(status)) if status.is_forbidden() => {
                return Err(kube::Error::Api(status));
            }
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    let zone = metadata.and_then(|metadata| metadata.labels().get(ZONE_LABEL).cloned());
    Ok(NodeZone {
        node,
        zone: zone.unwrap_or_default(),
    })
}
