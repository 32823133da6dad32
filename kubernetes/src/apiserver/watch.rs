//! Watches the Pods of each namespace, and publishes the sets of instances.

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

/// A page is in memory as a whole, and one Pod can have more than 1 MiB.
const POD_PAGE_SIZE: u32 = 100;

/// The maximum number of updates that wait while the sets are built.
const UPDATES_MAX: usize = 4_096;

/// The bounds of the time between two builds of the sets. Each build reads all Pods. A status or a
/// zone can change without an update.
const REBUILD_INTERVAL_MIN: Duration = Duration::from_millis(20);
const REBUILD_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The bounds of the pause after a failure. It doubles while failures follow each other.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(4);

const LIST_SERVICES_INTERVAL: Duration = Duration::from_secs(15);

type Updates = mpsc::Sender<(String, Update)>;

/// Keeps `sets` and `warnings` equal to the Pods. Never returns.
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
    let (read_zones, mut zones) = watch::channel(HashMap::new());
    let read = zones::run(client, desired_nodes, read_zones);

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

            let built = {
                let zones = zones.borrow();
                inventory.sets(|node| zones.get(node).map(String::as_str), Timestamp::now())
            };
            let _previous = sets.send_replace(built);
            sleep(REBUILD_INTERVAL_MIN).await;
        }
    };

    tokio::join!(watches, lists, read, publish);
}

fn warning_writes(inventory: &Inventory) -> DesiredWrites {
    let mut desired = DesiredWrites::new();
    for (pod, warning) in inventory.warnings() {
        let writes = desired.entry(pod.namespace.clone()).or_default();
        writes.push(Write::Warn(pod.clone(), warning));
    }
    desired
}

/// Services cause only warnings, so a late or failed list delays no Pod.
async fn list_services(client: Client, namespace: String, updates: Updates) {
    let services = Request::new(format!("/api/v1/namespaces/{namespace}/services"));
    let mut has_failed = false;
    while let Ok(request) = services.list(&ListParams::default().match_any()) {
        let listed = client.request::<ServiceList>(request).await;
        let is_logged = std::mem::replace(&mut has_failed, listed.is_err());
        match listed {
            Ok(list) => {
                let _stopping = updates
                    .send((namespace.clone(), Update::Services(list.items)))
                    .await;
            }
            Err(_) if is_logged => {}
            Err(error) => {
                tracing::warn!(%namespace, "cannot list the Services: {}", describe(&error))
            }
        }
        sleep(LIST_SERVICES_INTERVAL).await;
    }
}

/// Watches the Pods of a namespace. It starts a new watcher after each failure. The old watcher
/// would resume without a new list, so nothing would show that the Pods are known again.
async fn watch_namespace(client: Client, namespace: String, updates: Updates) {
    let mut backoff = BACKOFF_MIN;
    let mut logged = String::new();
    loop {
        let started = Instant::now();
        let pods = Api::namespaced(client.clone(), &namespace);
        let (error, was_listed) = watch_until_failure(pods, &namespace, &updates).await;

        let problem = format!("cannot watch the Pods of namespace {namespace}: {error}");
        if was_listed || problem != logged {
            tracing::warn!("{problem}; its instances stay as they are");
            logged.clone_from(&problem);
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

/// Returns the error, and whether the list was complete before it.
async fn watch_until_failure(pods: Api<Pod>, namespace: &str, updates: &Updates) -> (String, bool) {
    let config = watcher::Config::default()
        .labels(SERVICE)
        .page_size(POD_PAGE_SIZE);
    let mut events = pin!(watcher(pods, config.timeout(WATCH_TIMEOUT_SECONDS)));

    let mut list = Vec::new();
    let mut was_listed = false;
    loop {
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
            Some(Err(error)) => return (describe(&error), was_listed),
            None => return ("the watcher ended".to_owned(), was_listed),
        };
        let _stopping = updates.send((namespace.to_owned(), update)).await;
    }
}
