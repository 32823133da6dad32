//! Follows one service in the other region, and confirms each of its changes there.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use trimtab_admin::AdminClient;
use trimtab_admin::watch::WatchEvent;
use trimtab_client::Error;
use trimtab_proto::v1::{GroupState, Instance, InstanceStatus, SourceInstance, View};
use trimtab_proto::{link, metrics_endpoint, pod_metadata};
use trimtab_registry::name::ID_BYTES_MAX;

use super::{Link, Set};
use crate::actor;

/// The other registry counts as unreachable after this time.
const DEADLINE: Duration = Duration::from_secs(5);

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A registry that has lost its data knows no service until the instances have registered again.
const ABSENT_TIMEOUT: Duration = Duration::from_secs(30);

/// This metadata is about the machines and the workloads of the other region.
const NOT_IMPORTED: [&str; 4] = [
    metrics_endpoint::KEY,
    pod_metadata::TEMPLATE_KEY,
    pod_metadata::PROBLEM_KEY,
    pod_metadata::BYPASS_KEY,
];

/// Never returns.
pub(super) async fn follow(link: &Link, service: &str, here: &AdminClient, there: &AdminClient) {
    let there = there.clone().with_deadline(DEADLINE);
    loop {
        let Err(error) = watch(link, service, here, &there).await;
        link.set_problem(service, Some(error.to_string()));
        sleep(RETRY_AFTER).await;
    }
}

async fn watch(
    link: &Link,
    service: &str,
    here: &AdminClient,
    there: &AdminClient,
) -> Result<std::convert::Infallible, Error> {
    let name = format!("{} on {}", link.name, actor::host().unwrap_or_default());
    let (mut watch, mut is_absent) = (there.watch(service, &name).into_link(), false);
    loop {
        let limit = if is_absent {
            ABSENT_TIMEOUT
        } else {
            Duration::MAX
        };
        let set = match timeout(limit, watch.next()).await {
            Err(_still_absent) => Set::default(),
            Ok(event) => match event? {
                WatchEvent::View(view) => importable(&link.name, &view.view),
                WatchEvent::Absent { .. } if link.has_instances_of(service) => {
                    is_absent = true;
                    continue;
                }
                WatchEvent::Absent { .. } => Set::default(),
                WatchEvent::Staleness { possibly_stale } => {
                    link.set_problem(
                        service,
                        possibly_stale.then(|| "the other registry has no leader".to_owned()),
                    );
                    continue;
                }
            },
        };
        is_absent = false;
        // A change that leaves the set as it was is confirmed at once. Such are all the changes
        // that a link in the opposite direction makes, so two links never wait for each other.
        if link.set_instances(service, &set) {
            info!(
                service,
                instances = set.len(),
                "the instances in the other region have changed"
            );
            let _ = timeout(
                link::CONFIRMS_WITHIN,
                until_followed(link, service, &set, here),
            )
            .await;
        }
        watch.confirm();
    }
}

/// Waits until no local caller uses an instance that has left the set.
async fn until_followed(
    link: &Link,
    service: &str,
    set: &Set,
    here: &AdminClient,
) -> Result<(), Error> {
    let view = here.resolve(service, false).await?.view;
    let takes_calls = |name: &str| {
        let mut groups = view.groups.iter();
        groups.any(|group| {
            group.name == name
                && !matches!(group.state(), GroupState::Remote | GroupState::RolledBack)
        })
    };
    if view
        .instances
        .iter()
        .any(|instance| instance.status() == InstanceStatus::Ready && takes_calls(&instance.group))
    {
        return Ok(());
    }
    let revision_of_set = |written: &super::Written| {
        written
            .sets
            .get(service)
            .filter(|(own, _)| Arc::ptr_eq(own, set))
            .map(|(_, revision)| *revision)
    };
    let mut written = link.written.subscribe();
    let written = written
        .wait_for(|written| written.is_standby || revision_of_set(written).is_some())
        .await;
    // The other copy waits for the callers, if this one does not write.
    let Some(revision) = written.ok().and_then(|written| revision_of_set(&written)) else {
        return Ok(());
    };
    let mut acks = here.acks(&[service.to_owned()], revision);
    while let Some(answer) = acks.next().await? {
        let links = answer
            .laggards
            .iter()
            .filter(|caller| caller.kind == link::CALLER_KIND)
            .count();
        if links > 0 && answer.confirmed as usize + links == answer.callers as usize {
            break;
        }
    }
    Ok(())
}

/// The ready instances of the group that got weight first, which during a rollout is the control. A
/// remote group never has weight, so what the other region has imported is never imported again.
fn importable(link: &str, view: &View) -> Set {
    let group = view
        .route
        .as_ref()
        .and_then(|route| route.bucket_order.last());
    let ready = view.instances.iter().filter(|instance| {
        Some(&instance.group) == group && instance.status() == InstanceStatus::Ready
    });
    let imported = ready.map(|instance| {
        // Both regions can have an instance with one id. An id can also be an address.
        let id = instance.id.replace([':', '[', ']'], "-");
        let id = String::from_iter(format!("{link}.{id}").chars().take(ID_BYTES_MAX));
        let mut metadata = instance.metadata.clone();
        metadata.retain(|key, _| !NOT_IMPORTED.contains(&key.as_str()));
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

impl Link {
    fn has_instances_of(&self, service: &str) -> bool {
        let wanted = self.wanted.borrow();
        wanted
            .get(service)
            .and_then(|wanted| wanted.instances.as_ref())
            .is_some_and(|set| !set.is_empty())
    }

    /// Returns whether the set differs from the last one.
    fn set_instances(&self, service: &str, set: &Set) -> bool {
        self.set_problem(service, None);
        self.wanted
            .send_if_modified(|all| match all.get_mut(service) {
                Some(wanted) if wanted.instances.as_ref() != Some(set) => {
                    wanted.instances = Some(Arc::clone(set));
                    true
                }
                _ => false,
            })
    }

    fn set_problem(&self, service: &str, problem: Option<String>) {
        self.wanted
            .send_if_modified(|all| match all.get_mut(service) {
                Some(wanted) if wanted.problem.is_some() != problem.is_some() => {
                    match &problem {
                        Some(problem) => warn!(
                            service,
                            problem, "the link is broken, and the last instances stay"
                        ),
                        None => info!(service, "the link works again"),
                    }
                    wanted.problem = problem;
                    true
                }
                _ => false,
            });
    }
}
