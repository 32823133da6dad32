//! Alarms about the replicas and their consensus (pure).

use trimtab_proto::v1::{ReplicaRole, ReplicaStatus};

use crate::admin::alarms::mass_expiry;
use crate::raft::status::ConsensusStatus;
use crate::replica::quota;

/// A replica that is more entries behind than this has an alarm.
const LAG_ALARM_ENTRIES: u64 = 1_000;

/// Free disk space below which there is an alarm, or twice the size of a snapshot if that is
/// larger.
const DISK_ALARM_BYTES: u64 = 64 << 20;

/// An alarm is raised when less than a tenth of the connections is left.
const CONNECTIONS_LEFT_ALARM: u64 = 10;

/// Alarms, most severe first.
pub(crate) fn alarms(consensus: &ConsensusStatus, replicas: &[ReplicaStatus]) -> Vec<String> {
    let mut alarms = Vec::new();
    let other_leader = self_declared_leader(replicas);
    if let (None, Some(leader)) = (consensus.leader(), other_leader) {
        alarms.push(format!(
            "replica {} has no connection to the leader, replica {leader}: look at the network \
             between them",
            consensus.id
        ));
    } else if consensus.leader().is_none() {
        alarms.push(format!(
            "replica {} has no leader: no changes are possible until most of the {} replicas with \
             a vote reach each other",
            consensus.id,
            replicas
                .iter()
                .filter(|replica| !replica.is_learner)
                .count()
        ));
    }
    let newest = replicas.iter().map(|replica| replica.commit_index).max();
    let newest = newest.unwrap_or_default();
    for replica in replicas {
        let id = replica.id;
        if !replica.reachable {
            // The error names the replica and the address.
            alarms.push(replica.error.clone());
        } else if !replica.error.is_empty() {
            alarms.push(format!("replica {id} has stopped: {}", replica.error));
        } else if !replica.halted.is_empty() {
            alarms.push(format!("replica {id} is halted: {}", replica.halted));
        } else if let Some(leader) = replicas
            .iter()
            .find(|other| other.stuck_followers.contains(&id))
        {
            alarms.push(format!(
                "replica {id} makes no progress: it has stored no entry of the leader, replica {}, for 10 s or more, and may serve old routes. Look at its log, its disk and the network between the two",
                leader.id
            ));
        } else if !replica.caught_up {
            alarms.push(format!("replica {id} has not caught up since it started"));
        } else if newest.saturating_sub(replica.applied_index) > LAG_ALARM_ENTRIES {
            let behind = newest - replica.applied_index;
            alarms.push(format!("replica {id} is {behind} entries behind"));
        }
        if !replica.divergence.is_empty() {
            alarms.push(replica.divergence.clone());
        }
        if !replica.audit_problem.is_empty() {
            alarms.push(format!(
                "replica {id} cannot write its audit file, and changes continue: {}",
                replica.audit_problem
            ));
        }
        if !replica.other_cluster.is_empty() {
            alarms.push(replica.other_cluster.clone());
        }
        let needed = DISK_ALARM_BYTES.max(2 * replica.snapshot_bytes);
        if let Some(free) = replica.disk_free_bytes.filter(|free| *free < needed) {
            alarms.push(format!(
                "replica {id} has {} MiB left on the disk with its data: make room. When the disk is full, the replica halts",
                free >> 20
            ));
        }
        let (open, max) = (replica.connections, replica.connections_max);
        if open > max - max / CONNECTIONS_LEFT_ALARM {
            alarms.push(format!(
                "replica {id} has {open} of at most {max} connections, and refuses more: find the clients that open them, or raise its limit of open files"
            ));
        }
    }
    alarms.extend(quota::alarm(consensus.snapshot_bytes));
    alarms.extend(broken_links(replicas));
    alarms.extend(mass_expiry::alarms_of(replicas));
    alarms
}

/// The replica that reports to be the leader, in the highest term.
pub(crate) fn self_declared_leader(replicas: &[ReplicaStatus]) -> Option<u64> {
    let leaders = replicas
        .iter()
        .filter(|replica| replica.role() == ReplicaRole::Leader);
    let newest = leaders.max_by_key(|replica| replica.term);
    newest.map(|replica| replica.id)
}

/// Alarms for replicas that answer here but do not reach other replicas that answer too.
fn broken_links(replicas: &[ReplicaStatus]) -> impl Iterator<Item = String> {
    let is_reached = |id: &u64| {
        replicas
            .iter()
            .any(|replica| replica.id == *id && replica.reachable)
    };
    replicas.iter().filter_map(move |replica| {
        let silent = replica.unanswered_by.iter().filter(|id| is_reached(id));
        let silent: Vec<String> = silent.map(ToString::to_string).collect();
        (!silent.is_empty()).then(|| {
            format!(
                "replica {} answers, but does not reach replica {}: look at the network from {} to \
                 there, and at the addresses and certificates of the replicas. Its log has the cause",
                replica.id,
                silent.join(", "),
                replica.address,
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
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
        let consensus = ConsensusStatus {
            id: 1,
            role: Role::Follower,
            term: 2,
            leader_id,
            followers: Vec::new(),
            stuck_followers: Vec::new(),
            contradicted_by: None,
            leads_up_to_date: false,
            commit: 9,
            applied: 9,
            snapshot_index: 1,
            snapshot_bytes: 0,
            snapshot_time: None,
            caught_up: true,
            members: Default::default(),
            dropped_messages: 0,
            halted: None,
            was_stalled: false,
            removed: false,
            fatal: None,
        };
        alarms(&consensus, replicas)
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
        let found = alarms_with(2, &[healthy(1), leader, healthy(3)]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with("replica 3 makes no progress"));
    }

    #[test]
    fn leader_known_only_to_other_replicas_is_named() {
        let leader = ReplicaStatus {
            role: ReplicaRole::Leader.into(),
            ..healthy(2)
        };
        let found = alarms_with(0, &[healthy(1), leader]);
        let alarm = "replica 1 has no connection to the leader, replica 2: look at the network \
                     between them";
        assert_eq!(found, [alarm]);
        let found = alarms_with(0, &[healthy(1), healthy(2)]).concat();
        assert!(found.contains("replica 1 has no leader"), "{found}");
    }

    #[test]
    fn replica_that_does_not_reach_the_others_is_named() {
        let replica = |id, unanswered_by: &[u64]| ReplicaStatus {
            unanswered_by: unanswered_by.to_vec(),
            address: format!("registry-{id}:7070"),
            ..healthy(id)
        };
        let found = alarms_with(2, &[replica(1, &[]), replica(2, &[]), replica(3, &[1, 2])]);
        let alarm = "replica 3 answers, but does not reach replica 1, 2: look at the network from \
                     registry-3:7070 to there, and at the addresses and certificates of the replicas. \
                     Its log has the cause";
        assert_eq!(found, [alarm]);
        let dead = ReplicaStatus {
            error: "replica 3 cannot be reached".to_owned(),
            ..ReplicaStatus::default()
        };
        let found = alarms_with(2, &[replica(1, &[3]), replica(2, &[3]), dead]);
        assert_eq!(found, ["replica 3 cannot be reached"]);
    }

    #[test]
    fn alarm_before_a_replica_has_no_connections_left() {
        let with = |connections| ReplicaStatus {
            connections,
            connections_max: 1_000,
            ..healthy(2)
        };
        assert_eq!(alarms_with(2, &[with(900)]), [""; 0]);
        let found = alarms_with(2, &[with(901)]).concat();
        assert!(
            found.contains("replica 2 has 901 of at most 1000 connections"),
            "{found}"
        );
        let few = ReplicaStatus {
            connections_max: 48,
            ..with(40)
        };
        assert_eq!(alarms_with(2, &[few]), [""; 0], "five sixths");
    }
}
