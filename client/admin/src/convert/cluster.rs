//! Converts responses about the replicas.

use trimtab_proto::v1 as wire;

use super::{duration, identity, mass_expiry, seconds, timestamp};
use crate::cluster_status::{ClusterChange, ClusterStatus, ReplicaRole, ReplicaStatus};

pub(crate) fn cluster_status(wire: wire::StatusResponse) -> ClusterStatus {
    let committed = wire.replicas.iter().map(|replica| replica.commit_index);
    let newest = committed.max().unwrap_or_default();
    let replicas = wire.replicas.into_iter();
    ClusterStatus {
        leader_id: (wire.leader_id != 0).then_some(wire.leader_id),
        has_quorum: wire.has_quorum,
        answered_by: wire.answered_by,
        possibly_stale: wire.possibly_stale,
        cluster_version: wire.cluster_version,
        replicas: replicas
            .map(|replica| replica_status(replica, newest))
            .collect(),
        alarms: wire.alarms,
        changes: wire.changes.into_iter().map(cluster_change).collect(),
    }
}

pub(crate) fn cluster_change(wire: wire::ClusterChange) -> ClusterChange {
    ClusterChange {
        revision: wire.revision,
        what: wire.what,
        at: wire.at.and_then(timestamp),
        actor: wire.actor,
        identity: identity(wire.identity),
        reason: wire.reason,
    }
}

fn replica_status(wire: wire::ReplicaStatus, newest: u64) -> ReplicaStatus {
    // The state of a replica that did not answer is not known.
    let lag = newest.saturating_sub(wire.applied_index) * u64::from(wire.reachable);
    ReplicaStatus {
        role: match wire.role() {
            wire::ReplicaRole::Follower => ReplicaRole::Follower,
            wire::ReplicaRole::Candidate => ReplicaRole::Candidate,
            wire::ReplicaRole::Leader => ReplicaRole::Leader,
            wire::ReplicaRole::Unspecified => ReplicaRole::Unknown,
        },
        id: wire.id,
        address: wire.address,
        reachable: wire.reachable,
        term: wire.term,
        commit_index: wire.commit_index,
        applied_index: wire.applied_index,
        lag,
        snapshot_index: wire.snapshot_index,
        snapshot_time: wire.snapshot_time.and_then(timestamp),
        snapshot_bytes: wire.snapshot_bytes,
        data_bytes: wire.data_bytes,
        disk_free_bytes: wire.disk_free_bytes,
        halted: wire.halted,
        caught_up: wire.caught_up,
        services: wire.services,
        instances: wire.instances,
        watchers: wire.watchers,
        keepalive_streams: wire.keepalive_streams,
        uptime: wire.uptime.and_then(duration).unwrap_or_default(),
        version: wire.version,
        is_learner: wire.is_learner,
        xds_address: wire.xds_address,
        dns_address: wire.dns_address,
        connections: wire.connections,
        connections_max: wire.connections_max,
        unanswered_by: wire.unanswered_by,
        error: wire.error,
        leases: wire.leases,
        suspect: wire.suspect,
        certificate_ends: wire
            .certificates
            .and_then(|certificates| seconds(certificates.ends)),
        accepts_plain_text: wire.accepts_plain_text,
        mass_expiries: wire.mass_expiries.into_iter().map(mass_expiry).collect(),
    }
}
