//! Readmits a member that lost its data, with the same ID and a new data directory.
//!
//! The remaining steps are derived from the current membership and the replica's `Identify`
//! response, so a retry resumes where the previous attempt stopped.

use std::sync::Arc;

use tonic::Status;
use trimtab_proto::v1::{ReadmitReplicaRequest, ReadmitReplicaResponse};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::text::Identity;

use super::{change_members, check_not_removed_since, current_members, identify_new_replica};
use crate::cluster::Cluster;
use crate::raft::conf_change::{Change, ChangeError};
use crate::raft::error::ProposeError;
use crate::raft::handle::members::ChangeOutcome;
use crate::raft::membership::{Contact, Membership};

/// Removes the member whose disk was lost and adds the waiting replica as a learner. Runs on the
/// leader.
pub(super) async fn readmit(
    cluster: Arc<Cluster>,
    request: ReadmitReplicaRequest,
    identity: Identity,
) -> Result<ReadmitReplicaResponse, Status> {
    let id = ReplicaId(request.id);
    let members = cluster.raft.status().borrow().members.clone();
    let old_disk = members.membership.get(id).map(|member| member.disk_id);

    let mut steps = Vec::new();
    if !is_running_with_disk(&cluster, id, old_disk).await {
        // Find the replacement before removing the old member, so that a mistaken request can't
        // remove a member that is merely down.
        let member = find_waiting_replica(&cluster, &members.membership, &request).await?;
        let lost_disk = old_disk.filter(|disk_id| *disk_id != member.disk_id);
        if let Some(disk_id) = lost_disk {
            steps.push(Change::RemoveDisk { id, disk_id });
        }
        steps.push(Change::Add { id, member });
    } else if !members.is_learner(id) {
        return Err(Status::failed_precondition(format!(
            "replica {id} is a running voter with its data intact and doesn't need readmission. \
             To replace its data, first restart it with an empty data directory"
        )));
    }

    check_not_removed_since(&cluster, "readmit", id, request.started_at_revision).await?;

    let mut changed = false;
    for step in steps {
        let outcome =
            change_members(&cluster, step, &request.actor, &request.reason, &identity).await?;
        changed |= outcome == ChangeOutcome::Applied;
    }
    Ok(ReadmitReplicaResponse {
        changed,
        members: current_members(&cluster),
        id: request.id,
    })
}

/// Returns whether member `id` is reachable and reports the given disk ID.
async fn is_running_with_disk(cluster: &Cluster, id: ReplicaId, disk_id: Option<u64>) -> bool {
    if id == cluster.id {
        return true;
    }
    let response = cluster.peers.identify(id).await;
    response.is_ok_and(|response| Some(response.disk_id) == disk_id)
}

/// Returns the waiting replica's address and new disk ID, after checking that it can be added.
async fn find_waiting_replica(
    cluster: &Cluster,
    membership: &Membership,
    request: &ReadmitReplicaRequest,
) -> Result<Contact, Status> {
    let id = ReplicaId(request.id);
    let address = match (cluster.peers.address(id), membership.former_address(id)) {
        _ if !request.address.is_empty() => request.address.clone(),
        (Some(address), _) => address,
        // Prefer the configured address, since the replica may have moved after its address was
        // recorded in the log.
        (None, Some(former)) => cluster
            .peers
            .configured_address(id)
            .unwrap_or(former.to_owned()),
        (None, None) => {
            return Err(Status::not_found(format!(
                "replica {id} is not a current or former member of this cluster. To add it: \
                 trimtab cluster add HOST:PORT"
            )));
        }
    };

    let (actual_id, member) = identify_new_replica(cluster, &address).await?;
    if actual_id != id {
        return Err(Status::failed_precondition(format!(
            "expected replica {id} at {address}, but found replica {actual_id}. Retry later if \
             the DNS record is stale, or pass the correct --address"
        )));
    }
    if membership.was_removed(member.disk_id) {
        return Err(ProposeError::Members(ChangeError::DiskRemoved { id }).into());
    }
    Ok(member)
}
