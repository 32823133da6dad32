//! Alarms about replicas and instances of another cluster that are connected to this replica.

use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::replica::ReplicaId;

use super::replica_alarm;
use crate::monitor::Monitor;
use crate::raft::other_clusters::{OtherMember, OtherPeer, OtherRequest, is_in_use};

/// The alarm for the strongest evidence of another cluster.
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
    (!is_in_use(&monitor.cluster.raft.registry())).then(|| request_alarm(local_id, &request))
}

/// A member of another cluster sends Raft messages to replica `local_id`. It has no action, because the
/// operator must choose a cluster.
pub(crate) fn member_alarm(local_id: ReplicaId, member: &OtherMember) -> Alarm {
    let OtherMember {
        id,
        cluster_id,
        address,
        receiver,
    } = member;
    let message = format!(
        "replica {local_id} is a member of two clusters: replica {id} at {address} knows it as replica \
         {receiver} of cluster {cluster_id:016x}"
    );
    Alarm {
        advice: format!(
            "To stay in this cluster: `trimtab cluster remove {receiver} --endpoints {address}`. \
             To return to the other one: stop replica {local_id}, move its data directory away, start \
             it again, and run `trimtab cluster readmit {receiver} --endpoints {address}`"
        ),
        ..replica_alarm(local_id, AlarmKind::ClusterIdMismatch, message)
    }
}

/// A configured peer of replica `local_id` belongs to another cluster.
pub(crate) fn peer_alarm(local_id: ReplicaId, local_cluster_id: u64, peer: &OtherPeer) -> Alarm {
    let OtherPeer {
        address,
        cluster_id,
    } = peer;
    let message = format!(
        "replica {local_id} and its configured peer at {address} belong to different clusters, \
         {local_cluster_id:016x} and {cluster_id:016x}, so they serve different routes. Each `snapshot \
         restore` creates a cluster of its own"
    );
    Alarm {
        advice: format!(
            "Keep one cluster. Stop the replicas of the other, start them with empty data \
             directories, and add them with `trimtab cluster add`. If {address} is no peer any more, take it out of the settings of replica {local_id}"
        ),
        ..replica_alarm(local_id, AlarmKind::ClusterIdMismatch, message)
    }
}

fn request_alarm(local_id: ReplicaId, request: &OtherRequest) -> Alarm {
    let OtherRequest { cluster_id, client } = request;
    let message = format!(
        "an instance of another cluster, {cluster_id:016x}, sends requests to replica {local_id}: {client}"
    );
    Alarm {
        advice: format!(
            "If that cluster still runs, replica {local_id} may belong there: stop it, move its data \
             directory away, and start it with --join and the address of a running member"
        ),
        ..replica_alarm(local_id, AlarmKind::ClusterIdMismatch, message)
    }
}
