//! Ends a new registry when members of an older cluster still know this replica.
//!
//! A replica that lost its disk creates a registry of its own if no member contacts it at its
//! start. There, the first release to register gets all traffic, whatever its weight is in the
//! older cluster.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::decide::member_addresses;
use crate::cluster::Cluster;
use crate::monitor::alarms;
use crate::node::bootstrap::marker_files::MarkerFiles;
use crate::raft::error::ProposeError;
use crate::raft::handle::Handle;
use crate::raft::other_clusters::{self, OtherMember};
use crate::raft::transport::{LocalReplica, identify_at};

/// How long after its start a new registry may be given up. Later, a wrong address in another
/// cluster must not end a registry that is in use.
const REJOIN_WINDOW: Duration = Duration::from_secs(600);

type Contacts = watch::Receiver<Option<(OtherMember, Instant)>>;

/// Waits for members of other clusters. Cancels `must_rejoin` when this replica must return to one
/// of them. Otherwise logs an alarm.
pub(crate) async fn watch_for_members(
    cluster: Arc<Cluster>,
    markers: MarkerFiles,
    must_rejoin: CancellationToken,
) {
    let local = cluster.peers.local();
    let mut contacts = cluster.other_clusters.members();

    if markers.is_new(local.cluster_id) {
        let former_cluster = wait_for_former_cluster(&cluster.raft, local, &mut contacts);
        let marker_update = match timeout(REJOIN_WINDOW, former_cluster).await {
            Ok(Some((member, members))) => match markers.write_rejoin(&members) {
                Ok(()) => {
                    log_rejoin(&member, local, &markers);
                    must_rejoin.cancel();
                    return;
                }
                Err(error) => Err(error),
            },
            // The registry is in use or the time is over, so this cluster is kept for good.
            Ok(None) | Err(_) => markers.remove_new(),
        };
        if let Err(error) = marker_update {
            warn!(%error, "cannot write to the data directory");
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

/// Returns a member that knows this replica, with the addresses of its cluster. `None` when the
/// registry here is in use.
async fn wait_for_former_cluster(
    handle: &Handle,
    local: &LocalReplica,
    contacts: &mut Contacts,
) -> Option<(OtherMember, Vec<String>)> {
    loop {
        let member = next_contact(contacts).await?;
        match is_in_use(handle).await {
            Ok(true) => return None,
            Ok(false) => {}
            // It is unknown whether the registry is in use, so it is not given up. The member's
            // next message repeats the check.
            Err(_) => continue,
        }

        if let Some(members) = members_if_known(&member, local).await {
            return Some((member, members));
        }
    }
}

async fn next_contact(contacts: &mut Contacts) -> Option<OtherMember> {
    contacts.changed().await.ok()?;
    let latest = contacts.borrow_and_update();
    latest.as_ref().map(|(member, _)| member.clone())
}

/// Whether the registry has other replicas, or a route that an operator changed.
async fn is_in_use(handle: &Handle) -> Result<bool, ProposeError> {
    if handle.status().borrow().members.membership.len() > 1 {
        return Ok(true);
    }
    handle.read(other_clusters::is_in_use).await
}

/// The addresses of the member's cluster. `None` if this replica is no longer a member there: the
/// message may be older than its removal.
async fn members_if_known(member: &OtherMember, local: &LocalReplica) -> Option<Vec<String>> {
    let disk_id = local.contact.disk_id;
    let request = identify_at(
        &local.dialer,
        &member.address,
        member.id,
        member.receiver,
        disk_id,
    );
    let response = request.await.ok()?;

    let is_known = response.cluster_id == member.cluster_id && response.known_disk != 0;
    is_known.then(|| member_addresses(member, response.voters))
}

fn log_rejoin(member: &OtherMember, local: &LocalReplica, markers: &MarkerFiles) {
    let OtherMember {
        id,
        cluster_id,
        address,
        receiver,
    } = member;
    warn!(
        "replica {own_id} gives up the cluster that it created without data: replica {id} at \
         {address} knows it as replica {receiver} of cluster {cluster_id:016x}. To return to that \
         cluster: `trimtab cluster readmit {own_id} --endpoints {address}`. To keep the new \
         cluster instead: stop this replica, run `mv {kept}/* {directory}`, and start it again",
        own_id = local.id,
        kept = markers.archive_directory(local.cluster_id).display(),
        directory = markers.directory().display(),
    );
}
