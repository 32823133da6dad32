//! Removes a link's imported instances once the link has been down for 10 minutes.
//!
//! By then, the instances' addresses may have been reassigned to other services. A service with no
//! ready local instance keeps its imported instances, since a stale address is better than no
//! address.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, info};
use trimtab_registry::command::{Command, SyncInstances};
use trimtab_registry::destination::Level;
use trimtab_registry::instance::Status;
use trimtab_registry::service::Service;
use trimtab_registry::source::SourceName;
use trimtab_registry::text::Identity;

use crate::callers::views::fallback::Coverage;
use crate::cluster::Cluster;
use crate::instances::Instances;
use crate::tasks::ticks;
use crate::wall_clock;

const RETENTION: Duration = Duration::from_secs(600);

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks for broken links for the duration of one leader term.
pub(super) async fn run(instances: Arc<Instances>, cluster: Arc<Cluster>, term: u64) {
    let mut ticks = ticks(CHECK_INTERVAL);
    loop {
        ticks.tick().await;

        let registry = cluster.raft.registry();
        let links = registry
            .sources()
            .into_iter()
            .filter(|source| source.is_link());
        for (link, status) in instances.sources.statuses(Instant::now(), links) {
            if !link.is_link() || status.stale_for() < Some(RETENTION) {
                continue;
            }

            let removals: Vec<SyncInstances> = registry
                .services_for_source(&link)
                .filter_map(|service| removal_command(service, &link, term))
                .collect();
            for removal in removals {
                let service = removal.service.clone();
                match cluster.raft.propose(Command::SyncInstances(removal)).await {
                    Ok(_) => info!(%link, %service, "removed instances imported by a broken link"),
                    Err(error) => {
                        debug!(%link, %service, %error, "failed to remove instances imported by a broken link")
                    }
                }
            }
        }
    }
}

/// Returns the command that removes `link`'s instances from `service`. Returns `None` if there's
/// nothing to remove, or if local instances can't take the service's traffic.
fn removal_command(service: &Service, link: &SourceName, term: u64) -> Option<SyncInstances> {
    let remove: Vec<_> = service
        .instances()
        .filter(|instance| instance.is_from_source(link))
        .map(|instance| instance.id().clone())
        .collect();
    if remove.is_empty() {
        return None;
    }

    let view = service.view()?;
    let is_served_locally = Coverage::new(&view).level < Level::Remote
        && service
            .instances()
            .any(|instance| !instance.group().is_remote() && instance.status() == Status::Ready);
    if !is_served_locally {
        return None;
    }

    Some(SyncInstances {
        term,
        source: link.clone(),
        service: service.name().clone(),
        put: Vec::new(),
        remove,
        known: None,
        identity: Identity::default(),
        at: wall_clock::now(),
    })
}
