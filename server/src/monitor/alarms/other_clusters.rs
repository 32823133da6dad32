//! Alarms for replicas and instances that connect from a different cluster.

use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::replica::ReplicaId;

use super::replica_alarm;
use crate::monitor::Monitor;
use crate::raft::other_clusters::{OtherMember, OtherPeer, OtherRequest, is_in_use};

/// Returns an alarm for the strongest evidence of a cluster ID mismatch, if any.
pub(super) fn alarm(monitor: &Monitor) -> Option<Alarm> {
    let local_id = monitor.cluster.id;
    let others = &monitor.cluster.other_clusters;

    if let Some(member) = others.recent_member() {
        return Some(member_alarm(local_id, &member));
    }
    if let Some(peer) = others.peer() {
        return Some(peer_alarm(
            local_id,
            monitor.cluster.raft.cluster_id(),
            &peer,
        ));
    }
    let request = others.recent_request()?;
    if is_in_use(&monitor.cluster.raft.registry()) {
        return None;
    }
    Some(request_alarm(local_id, &request))
}

/// Builds the alarm for Raft messages received from another cluster's member.
///
/// The alarm has no action, because only the operator can decide which cluster to keep.
pub(crate) fn member_alarm(local_id: ReplicaId, member: &OtherMember) -> Alarm {
    let OtherMember {
        id,
        cluster_id,
        address,
        receiver,
    } = member;
    let message = format!(
        "replica {local_id} is a member of two clusters: replica {id} at {address} lists it as \
         replica {receiver} of cluster {cluster_id:016x}"
    );
    Alarm {
        advice: format!(
            "To keep it in this cluster, run `trimtab cluster remove {receiver} --endpoints \
             {address}`. To rejoin the other, stop replica {local_id}, move its data directory \
             aside, restart it and run `trimtab cluster readmit {receiver} --endpoints {address}`"
        ),
        ..replica_alarm(local_id, AlarmKind::ClusterIdMismatch, message)
    }
}

/// Builds the alarm for a configured peer that belongs to another cluster.
pub(crate) fn peer_alarm(local_id: ReplicaId, local_cluster_id: u64, peer: &OtherPeer) -> Alarm {
    let OtherPeer {
        address,
        cluster_id,
    } = peer;
    let message =
        format!("replica {local_id} and its peer at {address} belong to different clusters");
    Alarm {
        details: vec![
            format!("Clusters {local_cluster_id:016x} and {cluster_id:016x} serve separate routes"),
            "Each `snapshot restore` creates a new cluster".to_owned(),
        ],
        advice: format!(
            "Pick one cluster, restart the other's replicas with empty data directories and add \
             them with `trimtab cluster add`. If {address} is no longer a peer, remove it from \
             replica {local_id}'s configuration"
        ),
        ..replica_alarm(local_id, AlarmKind::ClusterIdMismatch, message)
    }
}

fn request_alarm(local_id: ReplicaId, request: &OtherRequest) -> Alarm {
    let OtherRequest { cluster_id, client } = request;
    let message = format!(
        "replica {local_id} is receiving requests from an instance of another cluster \
         ({cluster_id:016x}): {client}"
    );
    Alarm {
        advice: format!(
            "If that cluster is still running and replica {local_id} belongs in it, stop the \
             replica, move its data directory aside and restart it with --join pointing to a \
             running member"
        ),
        ..replica_alarm(local_id, AlarmKind::ClusterIdMismatch, message)
    }
}
