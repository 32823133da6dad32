//! Tests for disk failure and recovery in a running replica.

use super::*;
use crate::raft::error::FatalError;

fn read(handler: &mut TestHandler) -> oneshot::Receiver<Result<u64, ProposeError>> {
    let (reply, response) = oneshot::channel();
    handler.run_round([Input::Read(reply)], 0).expect("works");
    response
}

fn instances(handler: &TestHandler) -> usize {
    instances_in(&handler.registry().borrow())
}

impl TestCluster {
    fn break_disk(&self, id: u64, is_broken: bool) {
        set_broken(&self.disks[&id], is_broken);
    }

    /// Registers an instance through the leader and waits until it's applied.
    fn propose(&mut self, leader: u64, instance: &str) {
        let mut response = propose(self.at(leader), instance);
        self.settle();
        assert!(matches!(response.try_recv(), Ok(Ok(_))));
    }

    /// Ticks until the replica rejoins consensus.
    fn wait_for_recovery(&mut self, id: u64) {
        for _ in 0..300 {
            self.tick();
            if self.at(id).status().halted.is_none() {
                return;
            }
        }
        panic!("replica {id} did not come back");
    }

    fn published(&mut self, id: u64) -> Vec<usize> {
        self.at(id).parts().listener.instances.clone()
    }
}

/// Returns a three-replica cluster with `count` instances, and its leader's ID.
fn with_instances(count: usize) -> (TestCluster, u64) {
    let mut cluster = TestCluster::new();
    let leader = cluster.leader();
    for number in 0..count {
        cluster.propose(leader, &format!("i{number}"));
    }
    cluster.tick();
    cluster.tick();
    (cluster, leader)
}

#[test]
fn leader_disk_failure_triggers_an_immediate_election() {
    let (mut cluster, leader) = with_instances(3);
    let term = cluster.at(leader).status().term;
    cluster.break_disk(leader, true);
    let mut response = propose(cluster.at(leader), "i3");
    // The proposal was accepted, so the next leader may still commit it.
    let unknown = response.try_recv().expect("has a result");
    assert!(matches!(unknown, Err(ProposeError::Unknown { .. })));

    let status = cluster.at(leader).status();
    assert_eq!((status.role, status.has_leader()), (Role::Follower, false));
    assert!(!status.is_caught_up_leader);
    let message = status.halted.expect("says why");
    assert!(message.contains("memory"), "{message}");
    assert!(message.contains("input/output error"), "{message}");

    // A new leader is elected without any ticks.
    cluster.settle();
    let others = cluster.others(leader);
    let next = cluster.at(others[0]).status().leader_id;
    assert!(others.contains(&next.0), "{next}");
    assert!(cluster.at(next.0).status().term > term);
    cluster.propose(next.0, "i4");
}

#[test]
fn replica_with_failed_disk_serves_reads_and_rejects_changes() {
    let (mut cluster, leader) = with_instances(3);
    let broken = cluster.others(leader)[0];
    cluster.break_disk(broken, true);
    let mut waiting = read(cluster.at(broken));
    cluster.propose(leader, "i3");
    assert!(cluster.at(broken).status().halted.is_some());
    // The pending read either completed before the failure or returned an error.
    assert!(waiting.try_recv().is_ok());

    let rejected = read(cluster.at(broken)).try_recv().expect("has a result");
    let Err(ProposeError::Halted { reason }) = rejected else {
        panic!("{rejected:?}");
    };
    assert!(reason.contains("input/output error"), "{reason}");
    assert_eq!(instances(cluster.at(broken)), 3);

    // The halted replica still tracks the leader so that it can forward keepalives.
    cluster.tick();
    cluster.tick();
    let status = cluster.at(broken).status();
    assert_eq!(status.leader(), Some(ReplicaId(leader)));
    assert!(!status.has_leader(), "reads should be marked as stale");
    let rejected = propose(cluster.at(broken), "i4").try_recv();
    assert!(
        matches!(rejected, Ok(Err(ProposeError::Halted { .. }))),
        "{rejected:?}"
    );
    // The halted replica forgets the leader once messages stop arriving.
    for _ in 0..30 {
        cluster.at(broken).run_round([], 1).expect("works");
    }
    assert_eq!(cluster.at(broken).status().leader(), None);
}

#[test]
fn recovered_replica_catches_up_without_publishing_older_state() {
    let (mut cluster, leader) = with_instances(5);
    let broken = cluster.others(leader)[0];
    let before = cluster.at(broken).status();
    assert_eq!(before.applied, cluster.at(leader).status().applied);
    cluster.break_disk(broken, true);
    cluster.propose(leader, "i5");
    for _ in 0..50 {
        cluster.tick();
    }
    assert!(cluster.at(broken).status().halted.is_some());

    cluster.break_disk(broken, false);
    cluster.wait_for_recovery(broken);
    let mut applied = before.applied;
    for _ in 0..10 {
        let status = cluster.at(broken).status();
        assert!(status.applied >= applied && status.commit >= status.applied);
        applied = status.applied;
        assert!(instances(cluster.at(broken)) >= 5);
        cluster.tick();
    }
    assert_eq!(instances(cluster.at(broken)), 6);
    let published = cluster.published(broken);
    assert!(
        published.is_sorted() && published.last() == Some(&6),
        "{published:?}"
    );
    cluster.propose(leader, "i6");
    cluster.tick();
    cluster.tick();
    assert_eq!(instances(cluster.at(broken)), 7);
}

/// Every applied entry is on disk, but the persisted commit index lags slightly, so the replica
/// can't immediately reapply them all.
#[test]
fn readers_keep_the_old_registry_until_a_recovered_replica_catches_up() {
    let (mut cluster, leader) = with_instances(5);
    let broken = cluster.others(leader)[0];
    cluster.break_disk(broken, true);
    cluster.propose(leader, "i5");
    let applied = cluster.at(broken).status().applied;
    cluster.break_disk(broken, false);
    for _ in 0..12 {
        cluster.at(broken).run_round([], 1).expect("works");
    }
    let status = cluster.at(broken).status();
    assert_eq!(status.halted, None);
    assert!(cluster.at(broken).replica().applied() < applied);
    assert_eq!(status.applied, applied);
    assert_eq!(instances(cluster.at(broken)), 5);
    assert_eq!(cluster.published(broken).last(), Some(&5));

    // Fail the disk again before the replica has caught up.
    cluster.break_disk(broken, true);
    cluster.propose(leader, "i6");
    assert!(cluster.at(broken).status().halted.is_some());
    assert_eq!(instances(cluster.at(broken)), 5);
    cluster.break_disk(broken, false);
    cluster.wait_for_recovery(broken);
    for _ in 0..5 {
        cluster.tick();
    }
    assert_eq!(instances(cluster.at(broken)), 7);
    let published = cluster.published(broken);
    assert!(published.is_sorted(), "{published:?}");
}

#[test]
fn single_replica_recovers_once_disk_space_is_freed() {
    let disk = Disk::default();
    let mut handler = handler_on(&disk, 1, 1);
    assert!(matches!(propose(&mut handler, "i0").try_recv(), Ok(Ok(_))));
    disk.set_free_space(0);
    let mut attempts = 0;
    while handler.status().halted.is_none() {
        attempts += 1;
        let response = propose(&mut handler, &format!("j{attempts}")).try_recv();
        assert!(response.is_ok(), "each proposal is answered");
    }
    let message = handler.status().halted.unwrap_or_default();
    assert!(message.contains("no storage space"), "{message}");
    let before = instances(&handler);
    disk.set_free_space(1 << 20);
    for _ in 0..50 {
        handler.run_round([], 1).expect("works");
    }
    assert_eq!(handler.status().role, Role::Leader);
    assert!(instances(&handler) >= before);
    assert!(matches!(propose(&mut handler, "i1").try_recv(), Ok(Ok(_))));
}

#[test]
fn replica_stays_halted_while_the_disk_is_readable_but_full() {
    let disk = Disk::default();
    let mut handler = handler_on(&disk, 1, 1);
    disk.set_free_space(0);
    let mut attempts = 0;
    while handler.status().halted.is_none() {
        attempts += 1;
        drop(propose(&mut handler, &format!("i{attempts}")));
    }
    for _ in 0..400 {
        handler.run_round([], 1).expect("works");
        assert!(handler.status().halted.is_some());
    }
    // The backoff keeps growing because no attempt succeeded.
    assert_eq!(handler.parts().store.reopened, 6);
}

#[test]
fn failed_disk_is_retried_with_backoff() {
    let (mut cluster, leader) = with_instances(1);
    cluster.break_disk(leader, true);
    drop(propose(cluster.at(leader), "i1"));
    let mut reopen_ticks = Vec::new();
    for tick in 1..=400 {
        let before = cluster.at(leader).parts().store.reopened;
        cluster.at(leader).run_round([], 1).expect("works");
        if cluster.at(leader).parts().store.reopened > before {
            reopen_ticks.push(tick);
        }
    }
    assert_eq!(reopen_ticks, [10, 30, 70, 150, 250, 350]);
}

#[test]
fn disk_that_lost_durable_data_stops_the_replica() {
    for forgets_all in [true, false] {
        let disk = Disk::default();
        let mut handler = handler_on(&disk, 1, 1);
        let old = disk.files();
        assert!(matches!(propose(&mut handler, "i0").try_recv(), Ok(Ok(_))));
        set_broken(&disk, true);
        drop(propose(&mut handler, "i1"));
        assert!(handler.status().halted.is_some());
        set_broken(&disk, false);
        disk.replace(if forgets_all {
            old.into_keys().map(|name| (name, Vec::new())).collect()
        } else {
            old
        });
        let error = (0..20).find_map(|_| handler.run_round([], 1).err());
        let error = error.expect("replica should stop");
        if forgets_all {
            assert!(matches!(error, FatalError::Storage(_)), "{error}")
        } else {
            assert!(
                matches!(error, FatalError::DurableStateLost { .. }),
                "{error}"
            )
        }
    }
}

/// The leader may have committed an entry that this replica has stored but not yet applied.
#[test]
fn disk_that_lost_an_acknowledged_entry_stops_the_replica() {
    let (mut cluster, leader) = with_instances(2);
    let follower = cluster.others(leader)[0];
    let old = cluster.disks[&follower].files();
    let applied = cluster.at(follower).status().applied;
    drop(propose(cluster.at(leader), "i2"));
    cluster.deliver(leader, follower);
    let stored = cluster.at(follower).parts().store.written.last().cloned();
    assert_eq!(stored.map(|save| save.entries), Some(vec![applied + 1]));
    assert_eq!(cluster.at(follower).status().applied, applied);

    cluster.break_disk(follower, true);
    drop(propose(cluster.at(leader), "i3"));
    cluster.deliver(leader, follower);
    assert!(cluster.at(follower).status().halted.is_some());
    cluster.disks[&follower].replace(old);
    cluster.break_disk(follower, false);
    let error = (0..20).find_map(|_| cluster.at(follower).run_round([], 1).err());
    assert!(
        matches!(error, Some(FatalError::DurableStateLost { .. })),
        "{error:?}"
    );
}

#[test]
fn damaged_data_after_a_disk_failure_stops_the_replica() {
    let disk = Disk::default();
    let mut handler = handler_on(&disk, 1, 1);
    set_broken(&disk, true);
    drop(propose(&mut handler, "i0"));
    set_broken(&disk, false);
    let files = disk.files().into_iter();
    disk.replace(
        files
            .map(|(name, bytes)| (name, vec![7; bytes.len()]))
            .collect(),
    );
    let error = (0..20).find_map(|_| handler.run_round([], 1).err());
    assert!(matches!(error, Some(FatalError::Storage(_))), "{error:?}");
}

#[test]
fn replica_with_failed_disk_stops_when_asked() {
    let disk = Disk::default();
    let mut handler = handler_on(&disk, 1, 1);
    set_broken(&disk, true);
    drop(propose(&mut handler, "i0"));
    assert!(!handler.is_done());
    handler.run_round([Input::Stop], 0).expect("works");
    assert!(handler.is_done());
}
