//! Alarms that a replica raises about itself.

use std::time::{Duration, Instant};

use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::printable::quoted;
use trimtab_registry::replica::ReplicaId;

use super::{alarm, certificates, command, other_clusters, replica_alarm};
use crate::cluster::size_quota::QUOTA_BYTES;
use crate::monitor::Monitor;
use crate::raft::status::ConsensusStatus;

/// Percentage of the size quota at which an alarm fires.
const QUOTA_ALARM_PERCENT: u64 = 80;

/// How long the Raft loop may be blocked before an alarm fires.
const BLOCKED_THRESHOLD: Duration = Duration::from_secs(2);

/// Returns the alarms that can't be derived from `ReplicaStatus`. This replica sends them to its
/// peers together with its status.
pub(crate) fn local(monitor: &Monitor) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    alarms.extend(logs_diverged_alarm(&monitor.cluster.raft.status().borrow()));
    alarms.extend(state_diverged_alarm(monitor));
    alarms.extend(other_clusters::alarm(monitor));
    alarms.extend(overload_alarm(monitor));
    alarms.extend(slow_disk_alarm(monitor));
    alarms.extend(snapshot_alarm(&monitor.cluster.raft.status().borrow()));
    alarms.extend(monitor.instances.imported.lock().alarm.clone());
    alarms.extend(webhook_alarm(monitor));
    alarms.extend(task_failure_alarms(monitor));
    alarms.extend(certificates::file_alarms(monitor));
    alarms
}

/// Returns the registry-wide alarms to include in service status responses.
pub(in crate::monitor) fn registry_alarms(monitor: &Monitor, possibly_stale: bool) -> Vec<Alarm> {
    let consensus = monitor.cluster.raft.status().borrow().clone();
    let alarms = [
        possibly_stale.then(|| no_leader_alarm(monitor.cluster.id)),
        logs_diverged_alarm(&consensus),
        state_diverged_alarm(monitor),
        other_clusters::alarm(monitor),
        overload_alarm(monitor),
        slow_disk_alarm(monitor),
        snapshot_alarm(&consensus),
        quota_alarm(consensus.snapshot_bytes),
    ];
    alarms
        .into_iter()
        .flatten()
        .chain(task_failure_alarms(monitor))
        .collect()
}

fn no_leader_alarm(id: ReplicaId) -> Alarm {
    let message = format!(
        "replica {id} has no leader, so writes are unavailable and this status may be stale"
    );
    Alarm {
        advice: "Traffic is still flowing. To see which replicas are down".to_owned(),
        action: command("trimtab cluster status"),
        ..replica_alarm(id, AlarmKind::NoLeader, message)
    }
}

fn logs_diverged_alarm(consensus: &ConsensusStatus) -> Option<Alarm> {
    let id = consensus.id;
    let peer = consensus.contradicted_by?;

    let message = format!(
        "replicas {id} and {peer} have different committed entries and may serve different routes"
    );
    let advice = "Don't delete any data directory, since it may hold the only copy of some changes. The \
         replica that disagrees with the majority will stop and log the recovery steps";
    Some(Alarm {
        advice: advice.to_owned(),
        ..alarm(AlarmKind::LogsDiverged, message)
    })
}

fn state_diverged_alarm(monitor: &Monitor) -> Option<Alarm> {
    let id = monitor.cluster.id;
    let peer = *monitor.cluster.diverged_peers.lock().first()?;

    let message = format!(
        "replicas {id} and {peer} applied the same log with different results, and may serve \
         different routes"
    );
    let advice = "Pause deploys and don't finalize an upgrade. To recover, see \
                  docs/guides/disaster-recovery.md#recover-from-diverged-state";
    Some(Alarm {
        advice: advice.to_owned(),
        ..replica_alarm(id, AlarmKind::StateDiverged, message)
    })
}

fn slow_disk_alarm(monitor: &Monitor) -> Option<Alarm> {
    let id = monitor.cluster.id;
    let handle = &monitor.cluster.raft;
    let blocked = handle.since_last_round();
    // The Raft loop also stalls after a fatal error or a process pause, and neither should be
    // blamed on the disk.
    let has_other_cause =
        || handle.status().borrow().fatal.is_some() || monitor.instances.lessor.was_paused();

    let mut message = if blocked >= BLOCKED_THRESHOLD && !has_other_cause() {
        format!("replica {id} has been blocked on disk I/O for {blocked:.0?}")
    } else {
        let took = handle.sync_times().worst_latency_if_slow(Instant::now())?;
        format!("replica {id} has a slow disk: fsync took up to {took:.1?} in the last minute")
    };
    if !handle.can_serve() {
        message += "; clients are being redirected to other replicas";
    }

    Some(Alarm {
        advice: "Check the volume that holds its data directory".to_owned(),
        ..replica_alarm(id, AlarmKind::ReplicaDisk, message)
    })
}

fn snapshot_alarm(consensus: &ConsensusStatus) -> Option<Alarm> {
    let id = consensus.id;
    let error = consensus.snapshot_error.as_ref()?;

    let message = format!("replica {id} can't take a snapshot, so its log keeps growing: {error}");
    Some(Alarm {
        advice: "Free up space or fix the volume. If this replica is the leader, transfer \
                 leadership before adding a replica"
            .to_owned(),
        ..replica_alarm(id, AlarmKind::ReplicaDisk, message)
    })
}

fn webhook_alarm(monitor: &Monitor) -> Option<Alarm> {
    let id = monitor.cluster.id;
    let error = monitor.webhook.as_ref()?.failure()?;

    let message = format!("replica {id} failed to deliver webhook events: {error}");
    Some(Alarm {
        advice: "Fix the receiver or the webhook settings, then send a test event".to_owned(),
        action: command("trimtab cluster test-webhook"),
        ..replica_alarm(id, AlarmKind::WebhookFailing, message)
    })
}

fn task_failure_alarms(monitor: &Monitor) -> impl Iterator<Item = Alarm> {
    let id = monitor.cluster.id;
    monitor
        .task_failures
        .recent()
        .into_iter()
        .map(move |(task, panic)| {
            let message = format!(
                "task {task} on replica {id} panicked and was restarted: {}",
                quoted(&panic)
            );
            Alarm {
                advice: "Please report this bug and include the replica's logs".to_owned(),
                ..replica_alarm(id, AlarmKind::TaskFailing, message)
            }
        })
}

fn overload_alarm(monitor: &Monitor) -> Option<Alarm> {
    let id = monitor.cluster.id;
    if !monitor.net.admission.is_under_pressure() {
        return None;
    }

    let message = format!("replica {id} is near its memory limit and is rejecting new callers");
    Some(Alarm {
        advice: "Increase its memory or add replicas. To list its clients".to_owned(),
        action: command("trimtab auth clients"),
        ..replica_alarm(id, AlarmKind::Overloaded, message)
    })
}

/// Returns an alarm if the snapshot size is approaching the quota.
pub(super) fn quota_alarm(snapshot_bytes: u64) -> Option<Alarm> {
    let percent = snapshot_bytes * 100 / QUOTA_BYTES;
    if percent < QUOTA_ALARM_PERCENT {
        return None;
    }

    let message = format!(
        "the registry is at {percent}% of its {} MiB quota; new services and groups are \
         rejected at 100%",
        QUOTA_BYTES >> 20
    );
    Some(Alarm {
        advice: "Remove unused services".to_owned(),
        action: command("trimtab forget --unused-for 30d"),
        ..alarm(AlarmKind::SizeQuota, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_alarm_fires_at_80_percent() {
        assert_eq!(quota_alarm(QUOTA_BYTES / 100 * 79), None);
        let raised = quota_alarm(QUOTA_BYTES / 100 * 81).expect("an alarm");
        assert_eq!(raised.action, command("trimtab forget --unused-for 30d"));
    }
}
