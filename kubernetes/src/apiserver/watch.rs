//! Watches each namespace's Pods and publishes the resulting instance sets.

use std::collections::{BTreeSet, HashMap};
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Request};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, ResourceExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::apiserver::writes::{DesiredWrites, Write};
use crate::apiserver::{WATCH_TIMEOUT_SECONDS, describe, zones};
use crate::inventory::{Inventory, Sets, Update};
use crate::pod::PodSummary;
use crate::pod::object::Pod;
use crate::pod::settings::SERVICE;
use crate::service::ServiceList;

/// Kept small because each page is buffered in memory and a single Pod can exceed 1 MiB.
const POD_PAGE_SIZE: u32 = 100;

/// Maximum updates queued during a rebuild.
const UPDATES_MAX: usize = 4_096;

/// Bounds on how often the instance sets are rebuilt. The minimum interval limits CPU use, since a
/// rebuild scans every Pod. The maximum forces a periodic rebuild, since an instance's status or
/// zone can change without a Pod update.
const REBUILD_INTERVAL_MIN: Duration = Duration::from_millis(20);
const REBUILD_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Exponential backoff bounds for failed watches.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(4);

const LIST_SERVICES_INTERVAL: Duration = Duration::from_secs(15);

type Updates = mpsc::Sender<(String, Update)>;

struct WatchFailure {
    error: String,
    /// Whether the initial Pod list had completed.
    was_listed: bool,
}

/// Keeps `sets` and `warnings` up to date as Pods change. Never returns.
pub(crate) async fn run(
    client: Client,
    mut inventory: Inventory,
    sets: watch::Sender<Sets>,
    warnings: watch::Sender<DesiredWrites>,
) {
    let (sender, mut receiver) = mpsc::channel(UPDATES_MAX);
    let start = |name: &str| watch_namespace(client.clone(), name.to_owned(), sender.clone());
    let watches = join_all(inventory.namespaces().map(start));
    let lists = join_all(
        inventory
            .namespaces()
            .map(|name| list_services(client.clone(), name.to_owned(), sender.clone())),
    );

    let (nodes, desired_nodes) = watch::channel(BTreeSet::new());
    let (zones_tx, mut zones) = watch::channel(HashMap::new());
    let zone_lookups = zones::run(client, desired_nodes, zones_tx);

    let publish = async move {
        let mut updates = Vec::new();
        loop {
            tokio::select! {
                _ = receiver.recv_many(&mut updates, UPDATES_MAX) => {}
                _ = zones.changed() => {}
                () = sleep(REBUILD_INTERVAL_MAX) => {}
            }
            for (namespace, update) in updates.drain(..) {
                inventory.apply(&namespace, update);
            }

            if inventory.problem().is_none() {
                nodes.send_if_modified(|nodes| {
                    let previous = std::mem::replace(nodes, inventory.nodes());
                    previous != *nodes
                });
                warnings.send_replace(warning_writes(&inventory));
            }

            let new_sets = {
                let zones = zones.borrow();
                inventory.build_sets(|node| zones.get(node).map(String::as_str), Timestamp::now())
            };
            let _previous = sets.send_replace(new_sets);
            sleep(REBUILD_INTERVAL_MIN).await;
        }
    };

    tokio::join!(watches, lists, zone_lookups, publish);
}

fn warning_writes(inventory: &Inventory) -> DesiredWrites {
    let mut desired = DesiredWrites::new();
    for (pod, warning) in inventory.warnings() {
        let writes = desired.entry(pod.namespace.clone()).or_default();
        writes.push(Write::Warn(pod.clone(), warning));
    }
    desired
}

/// Polls a namespace's Services. They're only used for warnings, so a slow or failed list never
/// delays registration.
async fn list_services(client: Client, namespace: String, updates: Updates) {
    let services = Request::new(format!("/api/v1/namespaces/{namespace}/services"));
    let mut has_warned = false;
    while let Ok(request) = services.list(&ListParams::default().match_any()) {
        match client.request::<ServiceList>(request).await {
            Ok(list) => {
                has_warned = false;
                let _stopping = updates
                    .send((namespace.clone(), Update::Services(list.items)))
                    .await;
            }
            Err(_) if has_warned => {}
            Err(error) => {
                has_warned = true;
                tracing::warn!(%namespace, "failed to list Services: {}", describe(&error))
            }
        }
        sleep(LIST_SERVICES_INTERVAL).await;
    }
}

/// Watches a namespace's Pods, starting a new watcher after each failure.
///
/// A completed Pod list is the only signal that a watch has recovered. A failed watcher can't be
/// reused, because it would resume without listing the Pods again.
async fn watch_namespace(client: Client, namespace: String, updates: Updates) {
    let mut backoff = BACKOFF_MIN;
    let mut last_logged_problem = String::new();
    loop {
        let started = Instant::now();
        let pods = Api::namespaced(client.clone(), &namespace);
        let WatchFailure { error, was_listed } =
            watch_until_failure(pods, &namespace, &updates).await;

        let problem = format!("failed to watch Pods in namespace {namespace}: {error}");
        if was_listed || problem != last_logged_problem {
            tracing::warn!("{problem}; leaving the namespace's instances unchanged");
            last_logged_problem.clone_from(&problem);
        }
        let failed = (namespace.clone(), Update::Failed(problem));
        let _stopping = updates.send(failed).await;

        if started.elapsed() > BACKOFF_MAX {
            backoff = BACKOFF_MIN;
        }
        sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Runs a watcher until it fails.
async fn watch_until_failure(pods: Api<Pod>, namespace: &str, updates: &Updates) -> WatchFailure {
    let config = watcher::Config::default()
        .labels(SERVICE)
        .page_size(POD_PAGE_SIZE);
    let mut events = pin!(watcher(pods, config.timeout(WATCH_TIMEOUT_SECONDS)));

    let mut list = Vec::new();
    let mut was_listed = false;
    let error = loop {
        let update = match events.next().await {
            Some(Ok(Event::Init)) => {
                list.clear();
                continue;
            }
            Some(Ok(Event::InitApply(pod))) => {
                list.push(PodSummary::from_pod(&pod));
                continue;
            }
            Some(Ok(Event::InitDone)) => {
                tracing::info!(%namespace, pods = list.len(), "watching");
                was_listed = true;
                Update::Listed(std::mem::take(&mut list))
            }
            Some(Ok(Event::Apply(pod))) => Update::Changed(Box::new(PodSummary::from_pod(&pod))),
            Some(Ok(Event::Delete(pod))) => Update::Deleted(pod.name_any()),
            Some(Err(error)) => break describe(&error),
            None => break "watch stream closed".to_owned(),
        };
        let _stopping = updates.send((namespace.to_owned(), update)).await;
    };

    WatchFailure { error, was_listed }
}
