//! Alarms derived from the status that each replica reports (pure).

use trimtab_proto::duration;
use trimtab_proto::v1::{Alarm, AlarmKind, ReplicaRole, ReplicaStatus};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::timestamp::Timestamp;

use super::replica::quota_alarm;
use super::{certificates, mass_expiry, replica_alarm, since};
use crate::raft::status::ConsensusStatus;

/// Number of log entries that a replica may fall behind before an alarm fires.
const LAG_ALARM_ENTRIES: u64 = 1_000;

/// An alarm fires when free disk space drops below this or twice the snapshot size, whichever is
/// larger.
const DISK_ALARM_BYTES: u64 = 64 << 20;

/// An alarm fires when less than a tenth of the connection limit remains.
const CONNECTION_HEADROOM_DIVISOR: u64 = 10;

/// Returns the alarms for `replicas`. `consensus` is the local replica's Raft status.
pub(in crate::monitor) fn alarms(
    consensus: &ConsensusStatus,
    replicas: &[ReplicaStatus],
    now: Timestamp,
) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    alarms.extend(no_leader_alarm(consensus, replicas));
    for replica in replicas {
        alarms.extend(
            out_of_service_alarm(replica).or_else(|| lagging_alarm(replica, replicas, now)),
        );
        alarms.extend(audit_log_alarm(replica));
        alarms.extend(disk_space_alarm(replica));
        alarms.extend(connection_limit_alarm(replica));
        alarms.extend(partial_partition_alarm(replica, replicas));
    }

    alarms.extend(quota_alarm(consensus.snapshot_bytes));
    alarms.extend(mass_expiry::cluster_alarms(replicas, now));
    let sources = replicas.iter().flat_map(|replica| &replica.sources);
    alarms.extend(sources.flat_map(|source| super::sources::stale_alarms(source, now)));
    alarms.extend(certificates::cluster_alarms(replicas, now.as_secs()));
    alarms
}

/// Returns the replica that claims leadership in the highest term.
pub(crate) fn self_declared_leader(replicas: &[ReplicaStatus]) -> Option<ReplicaId> {
    let leaders = replicas
        .iter()
        .filter(|replica| replica.role() == ReplicaRole::Leader);
    let newest = leaders.max_by_key(|replica| replica.term);
    newest.map(|replica| ReplicaId(replica.id))
}

fn no_leader_alarm(consensus: &ConsensusStatus, replicas: &[ReplicaStatus]) -> Option<Alarm> {
    if consensus.leader().is_some() {
        return None;
    }

    let id = consensus.id;
    if let Some(leader) = self_declared_leader(replicas) {
        let message = format!("replica {id} is not connected to the leader (replica {leader})");
        return Some(Alarm {
            advice: "Check the network between them".to_owned(),
            ..replica_alarm(id, AlarmKind::ReplicaUnreachable, message)
        });
    }

    let voters = replicas.iter().filter(|replica| !replica.is_learner);
    let message = format!(
        "replica {id} has no leader; writes are unavailable until a majority of the {} voters \
         reconnect",
        voters.count()
    );
    Some(replica_alarm(id, AlarmKind::NoLeader, message))
}

fn out_of_service_alarm(replica: &ReplicaStatus) -> Option<Alarm> {
    let ReplicaStatus {
        id, error, halted, ..
    } = replica;
    let (kind, message) = if !replica.reachable {
        // The error already names the replica and its address, so it is the whole message.
        (AlarmKind::ReplicaUnreachable, error.clone())
    } else if !error.is_empty() {
        (
            AlarmKind::ReplicaUnreachable,
            format!("replica {id} has stopped: {error}"),
        )
    } else if !halted.is_empty() {
        (
            AlarmKind::ReplicaDisk,
            format!("replica {id} is halted: {halted}"),
        )
    } else {
        return None;
    };
    Some(replica_alarm(ReplicaId(*id), kind, message))
}

fn lagging_alarm(
    replica: &ReplicaStatus,
    replicas: &[ReplicaStatus],
    now: Timestamp,
) -> Option<Alarm> {
    let id = replica.id;
    let build_alarm = |message| replica_alarm(ReplicaId(id), AlarmKind::ReplicaLagging, message);

    let reports_stuck = |leader: &&ReplicaStatus| leader.stuck_followers.contains(&id);
    if let Some(leader) = replicas.iter().find(reports_stuck) {
        return Some(Alarm {
            advice: "Check its logs, its disk and its connection to the leader".to_owned(),
            ..build_alarm(format!(
                "replica {id} hasn't replicated from the leader (replica {}) for at least 10 s \
                 and may serve stale routes",
                leader.id
            ))
        });
    }

    if !replica.caught_up {
        let uptime = replica.uptime.as_ref().and_then(duration::parse);
        return Some(Alarm {
            since: uptime.and_then(|uptime| since(now, uptime)),
            ..build_alarm(format!("replica {id} has not caught up since it started"))
        });
    }

    let newest = replicas.iter().map(|other| other.commit_index).max()?;
    let lag = newest.saturating_sub(replica.applied_index);
    (lag > LAG_ALARM_ENTRIES).then(|| build_alarm(format!("replica {id} is {lag} entries behind")))
}

fn audit_log_alarm(replica: &ReplicaStatus) -> Option<Alarm> {
    let id = replica.id;
    let problem = &replica.audit_error;
    if problem.is_empty() {
        return None;
    }

    let message = format!(
        "replica {id} failed to write its audit log but is still accepting changes: \
             {problem}"
    );
    Some(replica_alarm(
        ReplicaId(id),
        AlarmKind::AuditLogFailing,
        message,
    ))
}

fn disk_space_alarm(replica: &ReplicaStatus) -> Option<Alarm> {
    let needed = DISK_ALARM_BYTES.max(replica.snapshot_bytes.saturating_mul(2));
    let free = replica.disk_free_bytes.filter(|free| *free < needed)?;

    let id = replica.id;
    let mebibytes = free >> 20;
    let message = format!("replica {id} has {mebibytes} MiB left on its data disk");
    Some(Alarm {
        advice: "Free up space, or the replica will halt when the disk fills".to_owned(),
        ..replica_alarm(ReplicaId(id), AlarmKind::ReplicaDisk, message)
    })
}

fn connection_limit_alarm(replica: &ReplicaStatus) -> Option<Alarm> {
    let id = replica.id;
    let open = replica.connections;
    let max = replica.connections_max;
    if open <= max - max / CONNECTION_HEADROOM_DIVISOR {
        return None;
    }

    let message = format!(
        "replica {id} is using {open} of {max} connections and will reject new ones at \
             the limit"
    );
    Some(Alarm {
        advice: "Find the clients responsible, or raise the replica's open file limit".to_owned(),
        ..replica_alarm(ReplicaId(id), AlarmKind::Overloaded, message)
    })
}

/// Returns an alarm for a partial partition, in which some peers are reachable from the local
/// replica but not from `replica`.
fn partial_partition_alarm(replica: &ReplicaStatus, replicas: &[ReplicaStatus]) -> Option<Alarm> {
    let is_reachable = |id: &&u64| {
        replicas
            .iter()
            .any(|other| other.id == **id && other.reachable)
    };
    let unresponsive: Vec<String> = replica
        .unresponsive_peers
        .iter()
        .filter(is_reachable)
        .map(ToString::to_string)
        .collect();

    if unresponsive.is_empty() {
        return None;
    }

    let id = replica.id;
    let unresponsive = unresponsive.join(", ");
    let message = format!("replica {id} is up but cannot reach these replicas: {unresponsive}");
    Some(Alarm {
        advice: format!(
            "Check its logs for the cause, then verify connectivity from {} and the \
             replicas' addresses and certificates",
            replica.address
        ),
        ..replica_alarm(ReplicaId(id), AlarmKind::ReplicaUnreachable, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::alarms::texts;
    use crate::raft::status::Role;

    fn healthy(id: u64) -> ReplicaStatus {
        ReplicaStatus {
            id,
            reachable: true,
            caught_up: true,
            disk_free_bytes: Some(10 << 30),
            ..ReplicaStatus::default()
        }
    }

    fn alarms_with(leader_id: u64, replicas: &[ReplicaStatus]) -> Vec<String> {
        texts(raised(leader_id, replicas))
    }

    fn raised(leader_id: u64, replicas: &[ReplicaStatus]) -> Vec<Alarm> {
        let consensus = ConsensusStatus {
            id: ReplicaId(1),
            role: Role::Follower,
            term: 2,
            leader_id: ReplicaId(leader_id),
            followers: Vec::new(),
            stuck_followers: Vec::new(),
            contradicted_by: None,
            is_caught_up_leader: false,
            commit: 9,
            applied: 9,
            snapshot_index: 1,
            snapshot_bytes: 0,
            snapshot_time: None,
            snapshot_error: None,
            caught_up: true,
            members: Default::default(),
            dropped_messages: 0,
            halted: None,
            is_stuck: false,
            was_stalled: false,
            removed: false,
            fatal: None,
        };
        alarms(&consensus, replicas, Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn failing_or_full_disk_raises_an_alarm() {
        assert_eq!(alarms_with(2, &[healthy(1), healthy(2)]), [""; 0]);
        let halted = ReplicaStatus {
            halted: "cannot write a round".to_owned(),
            ..healthy(2)
        };
        let found = alarms_with(3, &[healthy(1), halted]);
        assert_eq!(found, ["replica 2 is halted: cannot write a round"]);
        let short = |free, snapshot_bytes| ReplicaStatus {
            disk_free_bytes: free,
            snapshot_bytes,
            ..healthy(2)
        };
        for (free, snapshot) in [(Some(63 << 20), 0), (Some(199 << 20), 100 << 20)] {
            let found = alarms_with(2, &[short(free, snapshot)]);
            let left = format!("{} MiB left", free.unwrap_or_default() >> 20);
            assert!(found.len() == 1 && found[0].contains(&left), "{found:?}");
        }
        let enough = [short(None, 0), short(Some(64 << 20), 0)];
        assert_eq!(alarms_with(2, &enough), [""; 0]);
    }

    #[test]
    fn follower_without_progress_raises_an_alarm() {
        let leader = ReplicaStatus {
            stuck_followers: vec![3],
            ..healthy(2)
        };
        let found = raised(2, &[healthy(1), leader, healthy(3)]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].kind(), AlarmKind::ReplicaLagging);
        assert_eq!(found[0].replica_id, 3);
    }

    #[test]
    fn leader_known_only_to_other_replicas_is_named() {
        let leader = ReplicaStatus {
            role: ReplicaRole::Leader.into(),
            ..healthy(2)
        };
        let found = alarms_with(0, &[healthy(1), leader]);
        let alarm =
            "replica 1 is not connected to the leader (replica 2). Check the network between them";
        assert_eq!(found, [alarm]);
        let found = raised(0, &[healthy(1), healthy(2)]);
        assert_eq!(found[0].kind(), AlarmKind::NoLeader);
        assert_eq!(found[0].replica_id, 1);
    }

    #[test]
    fn partial_partition_raises_an_alarm() {
        let replica = |id, unresponsive_peers: &[u64]| ReplicaStatus {
            unresponsive_peers: unresponsive_peers.to_vec(),
            address: format!("registry-{id}:7070"),
            ..healthy(id)
        };
        let found = alarms_with(2, &[replica(1, &[]), replica(2, &[]), replica(3, &[1, 2])]);
        let alarm = "replica 3 is up but cannot reach these replicas: 1, 2. Check its logs for the \
             cause, then verify connectivity from registry-3:7070 and the replicas' addresses and \
             certificates";
        assert_eq!(found, [alarm]);
        let dead = ReplicaStatus {
            error: "replica 3 cannot be reached".to_owned(),
            ..ReplicaStatus::default()
        };
        let found = alarms_with(2, &[replica(1, &[3]), replica(2, &[3]), dead]);
        assert_eq!(found, ["replica 3 cannot be reached"]);
    }

    #[test]
    fn alarm_fires_near_connection_limit() {
        let with = |connections| ReplicaStatus {
            connections,
            connections_max: 1_000,
            ..healthy(2)
        };
        assert_eq!(alarms_with(2, &[with(900)]), [""; 0]);
        let found = alarms_with(2, &[with(901)]).concat();
        assert!(
            found.contains("replica 2 is using 901 of 1000 connections"),
            "{found}"
        );
        let few = ReplicaStatus {
            connections_max: 48,
            ..with(40)
        };
        assert_eq!(
            alarms_with(2, &[few]),
            [""; 0],
            "40 of 48 is below the threshold"
        );
    }
}
