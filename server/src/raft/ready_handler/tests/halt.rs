//! Tests of a disk that fails while the replica runs, and works again later.

use super::*;
use crate::raft::error::FatalError;

fn read(handler: &mut TestHandler) -> oneshot::Receiver<Result<u64, ProposeError>> {
    let (reply, response) = oneshot::channel();
    handler.round([Input::Read(reply)], 0).expect("works");
    response
}

fn instances(handler: &TestHandler) -> usize {
    instances_in(&handler.registry().borrow())
}

impl TestCluster {
    fn break_disk(&self, id: u64, is_broken: bool) {
        set_broken(&self.disks[&id], is_broken);
    }

    /// Proposes an instance at the leader, and waits until it is applied.
    fn propose(&mut self, leader: u64, instance: &str) {
        let mut response = propose(self.at(leader), instance);
        self.settle();
        assert!(matches!(response.try_recv(), Ok(Ok(_))));
    }

    /// Advances the time until the replica takes part in consensus again.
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

/// Three replicas, `count` instances, and the id of the leader.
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
fn failed_disk_of_the_leader_starts_an_election_at_once() {
    let (mut cluster, leader) = with_instances(3);
    let term = cluster.at(leader).status().term;
    cluster.break_disk(leader, true);
    let mut response = propose(cluster.at(leader), "i3");
    // It was accepted, and may still be committed by the next leader.
    let unknown = response.try_recv().expect("is answered");
    assert!(matches!(unknown, Err(ProposeError::Unknown { .. })));

    let status = cluster.at(leader).status();
    assert_eq!((status.role, status.has_leader()), (Role::Follower, false));
    assert!(!status.is_caught_up_leader);
    let message = status.halted.expect("says why");
    assert!(message.contains("memory"), "{message}");
    assert!(message.contains("input/output error"), "{message}");

    // Another replica leads before the next tick.
    cluster.settle();
    let others = cluster.others(leader);
    let next = cluster.at(others[0]).status().leader_id;
    assert!(others.contains(&next.0), "{next}");
    assert!(cluster.at(next.0).status().term > term);
    cluster.propose(next.0, "i4");
}

#[test]
fn replica_with_failed_disk_serves_reads_and_refuses_changes() {
    let (mut cluster, leader) = with_instances(3);
    let broken = cluster.others(leader)[0];
    cluster.break_disk(broken, true);
    let mut waiting = read(cluster.at(broken));
    cluster.propose(leader, "i3");
    assert!(cluster.at(broken).status().halted.is_some());
    // The read has a result from before the disk failed, or an error.
    assert!(waiting.try_recv().is_ok());

    let rejected = read(cluster.at(broken)).try_recv().expect("is answered");
    let Err(ProposeError::Halted { reason }) = rejected else {
        panic!("{rejected:?}");
    };
    assert!(reason.contains("input/output error"), "{reason}");
    assert_eq!(instances(cluster.at(broken)), 3);

    // It learns the current leader, so that keepalives can be forwarded.
    cluster.tick();
    cluster.tick();
    let status = cluster.at(broken).status();
    assert_eq!(status.leader(), Some(ReplicaId(leader)));
    assert!(!status.has_leader(), "what it serves may be old");
    let rejected = propose(cluster.at(broken), "i4").try_recv();
    assert!(
        matches!(rejected, Ok(Err(ProposeError::Halted { .. }))),
        "{rejected:?}"
    );
    // It forgets the leader when no more messages come.
    for _ in 0..30 {
        cluster.at(broken).round([], 1).expect("works");
    }
    assert_eq!(cluster.at(broken).status().leader(), None);
}

#[test]
fn replica_catches_up_when_its_disk_works_and_shows_nothing_older() {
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

/// All applied entries are in the log on disk, but the commit index on disk is a little older. So
/// the replica cannot apply all of them again at once.
#[test]
fn readers_keep_the_old_registry_until_the_returned_replica_has_caught_up() {
    let (mut cluster, leader) = with_instances(5);
    let broken = cluster.others(leader)[0];
    cluster.break_disk(broken, true);
    cluster.propose(leader, "i5");
    let applied = cluster.at(broken).status().applied;
    cluster.break_disk(broken, false);
    for _ in 0..12 {
        cluster.at(broken).round([], 1).expect("works");
    }
    let status = cluster.at(broken).status();
    assert_eq!(status.halted, None);
    assert!(cluster.at(broken).replica().applied() < applied);
    assert_eq!(status.applied, applied);
    assert_eq!(instances(cluster.at(broken)), 5);
    assert_eq!(cluster.published(broken).last(), Some(&5));

    // It fails again before it has caught up.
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
fn single_replica_leads_again_when_the_full_disk_has_room() {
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
        handler.round([], 1).expect("works");
    }
    assert_eq!(handler.status().role, Role::Leader);
    assert!(instances(&handler) >= before);
    assert!(matches!(propose(&mut handler, "i1").try_recv(), Ok(Ok(_))));
}

#[test]
fn full_disk_is_not_taken_for_working_when_files_can_be_opened() {
    let disk = Disk::default();
    let mut handler = handler_on(&disk, 1, 1);
    disk.set_free_space(0);
    let mut attempts = 0;
    while handler.status().halted.is_none() {
        attempts += 1;
        drop(propose(&mut handler, &format!("i{attempts}")));
    }
    for _ in 0..400 {
        handler.round([], 1).expect("works");
        assert!(handler.status().halted.is_some());
    }
    // The interval still grows, because the disk did not work in between.
    assert_eq!(handler.parts().store.reopened, 6);
}

#[test]
fn failed_disk_is_tried_at_increasing_intervals() {
    let (mut cluster, leader) = with_instances(1);
    cluster.break_disk(leader, true);
    drop(propose(cluster.at(leader), "i1"));
    let mut reopen_ticks = Vec::new();
    for tick in 1..=400 {
        let before = cluster.at(leader).parts().store.reopened;
        cluster.at(leader).round([], 1).expect("works");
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
        let error = (0..20).find_map(|_| handler.round([], 1).err());
        let error = error.expect("does not go on");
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

/// The leader may count an entry as committed that this replica has stored and not yet applied.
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
    let error = (0..20).find_map(|_| cluster.at(follower).round([], 1).err());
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
    let error = (0..20).find_map(|_| handler.round([], 1).err());
    assert!(matches!(error, Some(FatalError::Storage(_))), "{error:?}");
}

#[test]
fn replica_with_failed_disk_stops_when_asked() {
    let disk = Disk::default();
    let mut handler = handler_on(&disk, 1, 1);
    set_broken(&disk, true);
    drop(propose(&mut handler, "i0"));
    assert!(!handler.is_done());
    handler.round([Input::Stop], 0).expect("works");
    assert!(handler.is_done());
}
