//! Abandons a new registry if a former cluster still lists this replica as a member.
//!
//! A replica that lost its disk creates its own registry if no member contacts it during startup.
//! That's dangerous, because the first release to register there gets 100% of traffic regardless of
//! its weight in the former cluster.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::decide::member_addresses;
use crate::cluster::Cluster;
use crate::monitor::alarms;
use crate::node::bootstrap::marker_files::MarkerFiles;
use crate::raft::error::ProposeError;
use crate::raft::handle::Handle;
use crate::raft::other_clusters::{self, OtherMember, Received};
use crate::raft::transport::{LocalReplica, identify_at};

/// How long after startup a new registry can be abandoned. Without a limit, another cluster that
/// was mistakenly given this replica's address could take down an established registry.
const REJOIN_WINDOW: Duration = Duration::from_secs(600);

type Contacts = watch::Receiver<Option<Received<OtherMember>>>;

/// A cluster that still lists this replica as a member.
struct FormerCluster {
    /// The member that made contact.
    member: OtherMember,
    addresses: Vec<String>,
}

/// Watches for contact from members of other clusters. Cancels `must_rejoin` if this replica must
/// rejoin one, and logs a warning otherwise.
pub(crate) async fn watch_for_members(
    cluster: Arc<Cluster>,
    markers: MarkerFiles,
    must_rejoin: CancellationToken,
) {
    let local = cluster.peers.local();
    let mut contacts = cluster.other_clusters.watch_members();

    if markers.is_new_registry(local.cluster_id) {
        let former_cluster = wait_for_former_cluster(&cluster.raft, local, &mut contacts);
        let marker_update = match timeout(REJOIN_WINDOW, former_cluster).await {
            Ok(Some(FormerCluster { member, addresses })) => match markers.write_rejoin(&addresses)
            {
                Ok(()) => {
                    log_rejoin(&member, local, &markers);
                    must_rejoin.cancel();
                    return;
                }
                Err(error) => Err(error),
            },
            // The registry is in use or the rejoin window has passed, so keep this cluster
            // permanently.
            Ok(None) | Err(_) => markers.remove_new_registry(),
        };
        if let Err(error) = marker_update {
            warn!(%error, "failed to update a marker file in the data directory");
        }
    }

    let mut warned_cluster = None;
    while let Some(member) = next_contact(&mut contacts).await {
        if warned_cluster != Some(member.cluster_id) {
            warn!(
                "{}",
                alarms::other_clusters::member_alarm(local.id, &member)
            );
            warned_cluster = Some(member.cluster_id);
        }
    }
}

/// Waits for a member of a former cluster to make contact. Returns `None` if the local registry is
/// already in use.
async fn wait_for_former_cluster(
    handle: &Handle,
    local: &LocalReplica,
    contacts: &mut Contacts,
) -> Option<FormerCluster> {
    loop {
        let member = next_contact(contacts).await?;
        match is_in_use(handle).await {
            Ok(true) => return None,
            Ok(false) => {}
            // Don't abandon a registry that might be in use. The member's next message triggers
            // another check.
            Err(_) => continue,
        }

        if let Some(addresses) = confirm_membership(&member, local).await {
            return Some(FormerCluster { member, addresses });
        }
    }
}

async fn next_contact(contacts: &mut Contacts) -> Option<OtherMember> {
    contacts.changed().await.ok()?;
    let latest = contacts.borrow_and_update();
    latest.as_ref().map(|received| received.value.clone())
}

/// Returns whether the registry has other replicas or an operator has changed a route.
async fn is_in_use(handle: &Handle) -> Result<bool, ProposeError> {
    if handle.status().borrow().members.membership.len() > 1 {
        return Ok(true);
    }
    handle.read(other_clusters::is_in_use).await
}

/// Asks `member` whether its cluster still includes this replica and, if so, returns the cluster's
/// addresses. A Raft message alone isn't proof, because it may have been sent before this replica
/// was removed.
async fn confirm_membership(member: &OtherMember, local: &LocalReplica) -> Option<Vec<String>> {
    let disk_id = local.contact.disk_id;
    let request = identify_at(
        &local.dialer,
        &member.address,
        member.id,
        member.receiver,
        disk_id,
    );
    let response = request.await.ok()?;

    let is_member = response.cluster_id == member.cluster_id && response.known_disk != 0;
    is_member.then(|| member_addresses(member, response.voters))
}

fn log_rejoin(member: &OtherMember, local: &LocalReplica, markers: &MarkerFiles) {
    let OtherMember {
        id,
        cluster_id,
        address,
        receiver,
    } = member;
    warn!(
        "replica {local_id} is abandoning the empty cluster it created: replica {id} at {address} \
         lists it as replica {receiver} of cluster {cluster_id:016x}. To rejoin that cluster, run \
         `trimtab cluster readmit {local_id} --endpoints {address}`. To keep the new cluster \
         instead, stop this replica, run `mv {archive}/* {directory}` and restart it",
        local_id = local.id,
        archive = markers.archive_directory(local.cluster_id).display(),
        directory = markers.directory().display(),
    );
}
