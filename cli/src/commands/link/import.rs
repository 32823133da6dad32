//! Watches one service in the remote region, and acks each change once local callers have applied
//! it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use trimtab_admin::AdminClient;
use trimtab_admin::watch::WatchEvent;
use trimtab_client::Error;
use trimtab_proto::v1::{Instance, InstanceStatus, SourceInstance, View};
use trimtab_proto::{link, metrics_endpoint, pod_metadata};
use trimtab_registry::destination::Level;
use trimtab_registry::name::ID_BYTES_MAX;

use super::{InstanceSet, Link, RETRY_BACKOFF, release};
use crate::actor;

/// Timeout after which the remote registry is considered unreachable.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to keep imported instances after their service disappears from the remote registry.
///
/// If that registry lost its data, the instances are still running and need time to re-register.
const ABSENT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for local callers to stop using removed instances. This is short enough that a
/// hung caller doesn't stall a remote teardown, but long enough for a standby link process to take
/// over.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of remote changes that can be waiting for local callers' acks. Each wait holds a
/// stream open. At this limit, the link stops reading further changes.
const UNACKED_CHANGES_MAX: usize = 32;

/// Metadata that isn't imported because it describes the remote region's machines and workloads.
const EXCLUDED_METADATA_KEYS: [&str; 4] = [
    metrics_endpoint::KEY,
    pod_metadata::TEMPLATE_KEY,
    pod_metadata::PROBLEM_KEY,
    pod_metadata::BYPASS_KEY,
];

/// Imports a service, retrying after every error. Never returns.
pub(super) async fn run(link: &Link, service: &str, local: &AdminClient, remote: &AdminClient) {
    let remote = remote.clone().with_timeout(REMOTE_TIMEOUT);
    loop {
        let Err(error) = watch_remote(link, service, local, &remote).await;
        link.set_problem(service, Some(error.to_string()));
        sleep(RETRY_BACKOFF).await;
    }
}

async fn watch_remote(
    link: &Link,
    service: &str,
    local: &AdminClient,
    remote: &AdminClient,
) -> Result<std::convert::Infallible, Error> {
    let name = format!("{} on {}", link.name, actor::host().unwrap_or_default());
    let mut watch = remote.watch(service, &name).into_link();
    let mut is_absent = false;
    // Keep importing while earlier changes wait for local acks. Otherwise, one slow caller would
    // block updates, and the other callers would keep routing to stopped instances.
    let mut unacked_changes = FuturesOrdered::new();

    loop {
        let limit = if is_absent {
            ABSENT_TIMEOUT
        } else {
            Duration::MAX
        };
        let event = tokio::select! {
            event = timeout(limit, watch.next()), if unacked_changes.len() < UNACKED_CHANGES_MAX => event,
            Some(revision) = unacked_changes.next() => {
                watch.confirm(revision);
                continue;
            }
        };

        let set = match event {
            Err(_still_absent) => InstanceSet::default(),
            Ok(event) => match event? {
                WatchEvent::View(view) => to_imported_instances(&link.name, &view.view),
                WatchEvent::Absent { .. } if link.has_instances(service, local).await? => {
                    is_absent = true;
                    continue;
                }
                WatchEvent::Absent { .. } => InstanceSet::default(),
                WatchEvent::Staleness { possibly_stale, .. } => {
                    link.set_problem(
                        service,
                        possibly_stale.then(|| "the remote registry has no leader".to_owned()),
                    );
                    continue;
                }
                _ => continue,
            },
        };
        is_absent = false;

        let removed = link.set_instances(service, &set);
        let revision = watch.revision();
        unacked_changes.push_back(async move {
            wait_for_local_callers(link, service, &removed, local).await;
            revision
        });
    }
}

/// Like [`wait_until_unused`], but retries on error and gives up after [`PROPAGATION_TIMEOUT`].
async fn wait_for_local_callers(
    link: &Link,
    service: &str,
    removed: &[Instance],
    local: &AdminClient,
) {
    // Only changes that remove instances need to wait for local callers.
    //
    // This also prevents two regions that link to each other from deadlocking on each other's acks.
    // A change made by the other region's link never removes instances from this import, so it's
    // acked immediately.
    if removed.is_empty() {
        return;
    }

    // Retry on error, since local callers may still be using the removed instances.
    let propagation = async {
        while wait_until_unused(link, service, removed, local)
            .await
            .is_err()
        {
            sleep(RETRY_BACKOFF).await;
        }
    };
    if timeout(PROPAGATION_TIMEOUT, propagation).await.is_err() {
        warn!(
            service,
            "timed out waiting for local callers to stop using removed remote instances"
        );
    }
}

/// Waits until local callers have stopped using the `removed` instances.
///
/// This process may be a standby, in which case another link process writes the removal. It
/// therefore watches the local registry to learn when the instances are gone.
async fn wait_until_unused(
    link: &Link,
    service: &str,
    removed: &[Instance],
    local: &AdminClient,
) -> Result<(), Error> {
    let mut watch = local.watch(service, &link.name);
    let revision = loop {
        let view = match watch.next().await? {
            WatchEvent::View(view) => view.view,
            WatchEvent::Absent { .. } => return Ok(()),
            _ => continue,
        };
        // While local groups serve the traffic, no caller uses imported instances.
        if release::destination(&view, InstanceStatus::Ready).level < Level::Remote {
            return Ok(());
        }
        let is_removed = |instance: &Instance| {
            removed
                .iter()
                .any(|other| is_same_instance(instance, other))
        };
        if !view.instances.iter().any(is_removed) {
            break view.revision;
        }
    };

    let mut acks = local.acks(&[service.to_owned()], revision);
    while let Some(response) = acks.next().await? {
        let links = response
            .laggards
            .iter()
            .filter(|caller| caller.profile.is_some_and(|profile| profile.is_link))
            .count();
        // Links send no traffic, so stop waiting if they're the only callers that haven't acked.
        if links > 0 && response.confirmed as usize + links == response.callers as usize {
            break;
        }
    }
    Ok(())
}

fn is_same_instance(a: &Instance, b: &Instance) -> bool {
    a.id == b.id && a.address == b.address
}

/// Converts the selected remote release's instances into members of the link's group.
fn to_imported_instances(link: &str, view: &View) -> InstanceSet {
    let imported = release::to_import(view).into_iter().map(|instance| {
        let id = imported_id(link, &instance.id);
        let mut metadata = instance.metadata.clone();
        metadata.retain(|key, _| !EXCLUDED_METADATA_KEYS.contains(&key.as_str()));
        SourceInstance {
            tls: !instance.tls_identity.is_empty(),
            namespace: link::NAMESPACE.to_owned(),
            workload: instance.group.clone(),
            instance: Some(Instance {
                id,
                group: link.to_owned(),
                metadata,
                ..instance.clone()
            }),
            ..SourceInstance::default()
        }
    });
    imported.collect()
}

/// Prefixes a remote ID with the link's name to avoid collisions with local instances.
fn imported_id(link: &str, remote_id: &str) -> String {
    // IDs can be addresses, whose colons and brackets aren't valid in a name.
    let mut id = format!("{link}.{}", remote_id.replace([':', '[', ']'], "-"));
    if id.len() > ID_BYTES_MAX {
        // The checksum keeps truncated IDs distinct.
        let suffix = format!("-{:016x}", trimtab_proto::checksum(remote_id.as_bytes()));
        id = id.chars().take(ID_BYTES_MAX - suffix.len()).collect();
        id.push_str(&suffix);
    }
    id
}

impl Link {
    /// Returns whether the service has imported instances, which may predate this process.
    async fn has_instances(&self, service: &str, local: &AdminClient) -> Result<bool, Error> {
        let imported = self
            .desired
            .borrow()
            .get(service)
            .and_then(|desired| desired.instances.clone());
        if let Some(set) = imported {
            return Ok(!set.is_empty());
        }

        let mut watch = local.watch(service, &self.name);
        loop {
            match watch.next().await? {
                WatchEvent::View(view) => {
                    let mut instances = view.view.instances.iter();
                    return Ok(instances.any(|instance| instance.group == self.name));
                }
                WatchEvent::Absent { .. } => return Ok(false),
                _ => {}
            }
        }
    }

    /// Replaces a service's desired instances and returns those that were removed.
    fn set_instances(&self, service: &str, set: &InstanceSet) -> Vec<Instance> {
        self.set_problem(service, None);
        let mut previous_set = None;
        self.desired
            .send_if_modified(|services| match services.get_mut(service) {
                Some(desired) if desired.instances.as_ref() != Some(set) => {
                    previous_set = desired.instances.replace(Arc::clone(set));
                    true
                }
                _ => false,
            });

        let Some(previous_set) = previous_set else {
            return Vec::new();
        };
        let is_retained = |old: &Instance| {
            set.iter()
                .flat_map(|new| &new.instance)
                .any(|new| is_same_instance(old, new))
        };
        previous_set
            .iter()
            .flat_map(|old| &old.instance)
            .filter(|old| !is_retained(old))
            .cloned()
            .collect()
    }

    fn set_problem(&self, service: &str, problem: Option<String>) {
        self.desired
            .send_if_modified(|services| match services.get_mut(service) {
                Some(desired) if desired.problem.is_some() != problem.is_some() => {
                    match &problem {
                        Some(problem) => warn!(
                            service,
                            problem, "link is down; keeping the last known instances"
                        ),
                        None => info!(service, "link recovered"),
                    }
                    desired.problem = problem;
                    true
                }
                _ => false,
            });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_ids_stay_distinct() {
        let stem = "a".repeat(ID_BYTES_MAX - 1);
        let first = imported_id("link.west", &format!("{stem}1"));
        let second = imported_id("link.west", &format!("{stem}2"));
        assert_ne!(first, second);
        assert_eq!(first.len(), ID_BYTES_MAX);
        assert_eq!(imported_id("link.west", "host:80"), "link.west.host-80");
    }
}
