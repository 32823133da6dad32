//! Tests of a disk that fails while the replica runs, and works again later.

use super::*;
use crate::raft::error::FatalError;

fn read(engine: &mut TestEngine) -> oneshot::Receiver<Result<u64, ProposeError>> {
    let (reply, answer) = oneshot::channel();
    engine.round([Input::Read(reply)], 0).expect("works");
    answer
}

fn instances(engine: &TestEngine) -> usize {
    instances_in(&engine.registry().borrow())
}

impl Trio {
    fn break_disk(&self, id: u64, is_broken: bool) {
        set_broken(&self.disks[&id], is_broken);
    }

    /// Proposes an instance at the leader, and waits until it is applied.
    fn propose(&mut self, leader: u64, instance: &str) {
        let mut answer = propose(self.at(leader), instance);
        self.settle();
        assert!(matches!(answer.try_recv(), Ok(Ok(_))));
    }

    /// Advances the time until the replica takes part in consensus again.
    fn await_return(&mut self, id: u64) {
        for _ in 0..300 {
            self.tick();
            if self.at(id).status().halted.is_none() {
                return;
            }
        }
        panic!("replica {id} did not come back");
    }

    fn shown(&mut self, id: u64) -> Vec<usize> {
        self.at(id).parts().listener.instances.clone()
    }
}

/// Three replicas, `count` instances, and the id of the leader.
fn with_instances(count: usize) -> (Trio, u64) {
    let mut trio = Trio::new();
    let leader = trio.leader();
    for number in 0..count {
        trio.propose(leader, &format!("i{number}"));
    }
    trio.tick();
    trio.tick();
    (trio, leader)
}

#[test]
fn failed_disk_of_the_leader_starts_an_election_at_once() {
    let (mut trio, leader) = with_instances(3);
    let term = trio.at(leader).status().term;
    trio.break_disk(leader, true);
    let mut answer = propose(trio.at(leader), "i3");
    // It was accepted, and may still be committed by the next leader.
    let unknown = answer.try_recv().expect("is answered");
    assert!(matches!(unknown, Err(ProposeError::Unknown { .. })));

    let status = trio.at(leader).status();
    assert_eq!((status.role, status.has_leader()), (Role::Follower, false));
    assert!(!status.leads_up_to_date);
    let words = status.halted.expect("says why");
    assert!(words.contains("memory"), "{words}");
    assert!(words.contains("input/output error"), "{words}");

    // Another replica leads before the next tick.
    trio.settle();
    let others = trio.others(leader);
    let next = trio.at(others[0]).status().leader_id;
    assert!(others.contains(&next), "{next}");
    assert!(trio.at(next).status().term > term);
    trio.propose(next, "i4");
}

#[test]
fn replica_with_failed_disk_serves_reads_and_refuses_changes() {
    let (mut trio, leader) = with_instances(3);
    let broken = trio.others(leader)[0];
    trio.break_disk(broken, true);
    let mut waiting = read(trio.at(broken));
    trio.propose(leader, "i3");
    assert!(trio.at(broken).status().halted.is_some());
    // The read has a result from before the disk failed, or an error.
    assert!(waiting.try_recv().is_ok());

    let refused = read(trio.at(broken)).try_recv().expect("is answered");
    let Err(ProposeError::Halted { reason }) = refused else {
        panic!("{refused:?}");
    };
    assert!(reason.contains("input/output error"), "{reason}");
    assert_eq!(instances(trio.at(broken)), 3);

    // It learns the current leader, so that keepalives can be forwarded.
    trio.tick();
    trio.tick();
    let status = trio.at(broken).status();
    assert_eq!(status.leader(), Some(leader));
    assert!(!status.has_leader(), "what it serves may be old");
    let refused = propose(trio.at(broken), "i4").try_recv();
    assert!(
        matches!(refused, Ok(Err(ProposeError::Halted { .. }))),
        "{refused:?}"
    );
    // It forgets the leader when no more messages come.
    for _ in 0..30 {
        trio.at(broken).round([], 1).expect("works");
    }
    assert_eq!(trio.at(broken).status().leader(), None);
}

#[test]
fn replica_catches_up_when_its_disk_works_and_shows_nothing_older() {
    let (mut trio, leader) = with_instances(5);
    let broken = trio.others(leader)[0];
    let before = trio.at(broken).status();
    assert_eq!(before.applied, trio.at(leader).status().applied);
    trio.break_disk(broken, true);
    trio.propose(leader, "i5");
    for _ in 0..50 {
        trio.tick();
    }
    assert!(trio.at(broken).status().halted.is_some());

    trio.break_disk(broken, false);
    trio.await_return(broken);
    let mut applied = before.applied;
    for _ in 0..10 {
        let status = trio.at(broken).status();
        assert!(status.applied >= applied && status.commit >= status.applied);
        applied = status.applied;
        assert!(instances(trio.at(broken)) >= 5);
        trio.tick();
    }
    assert_eq!(instances(trio.at(broken)), 6);
    let shown = trio.shown(broken);
    assert!(shown.is_sorted() && shown.last() == Some(&6), "{shown:?}");
    trio.propose(leader, "i6");
    trio.tick();
    trio.tick();
    assert_eq!(instances(trio.at(broken)), 7);
}

/// All applied entries are in the log on disk, but the commit index on disk is a little older. So
/// the replica cannot apply all of them again at once.
#[test]
fn readers_keep_the_old_registry_until_the_returned_replica_has_caught_up() {
    let (mut trio, leader) = with_instances(5);
    let broken = trio.others(leader)[0];
    trio.break_disk(broken, true);
    trio.propose(leader, "i5");
    let applied = trio.at(broken).status().applied;
    trio.break_disk(broken, false);
    for _ in 0..12 {
        trio.at(broken).round([], 1).expect("works");
    }
    let status = trio.at(broken).status();
    assert_eq!(status.halted, None);
    assert!(trio.at(broken).replica().applied() < applied);
    assert_eq!(status.applied, applied);
    assert_eq!(instances(trio.at(broken)), 5);
    assert_eq!(trio.shown(broken).last(), Some(&5));

    // It fails again before it has caught up.
    trio.break_disk(broken, true);
    trio.propose(leader, "i6");
    assert!(trio.at(broken).status().halted.is_some());
    assert_eq!(instances(trio.at(broken)), 5);
    trio.break_disk(broken, false);
    trio.await_return(broken);
    for _ in 0..5 {
        trio.tick();
    }
    assert_eq!(instances(trio.at(broken)), 7);
    let shown = trio.shown(broken);
    assert!(shown.is_sorted(), "{shown:?}");
}

#[test]
fn single_replica_leads_again_when_the_full_disk_has_room() {
    let disk = Disk::default();
    let mut engine = engine_on(&disk, 1, 1);
    assert!(matches!(propose(&mut engine, "i0").try_recv(), Ok(Ok(_))));
    disk.leave_room(0);
    let mut tried = 0;
    while engine.status().halted.is_none() {
        tried += 1;
        let answer = propose(&mut engine, &format!("j{tried}")).try_recv();
        assert!(answer.is_ok(), "each proposal is answered");
    }
    let words = engine.status().halted.unwrap_or_default();
    assert!(words.contains("no storage space"), "{words}");
    let before = instances(&engine);
    disk.leave_room(1 << 20);
    for _ in 0..50 {
        engine.round([], 1).expect("works");
    }
    assert_eq!(engine.status().role, Role::Leader);
    assert!(instances(&engine) >= before);
    assert!(matches!(propose(&mut engine, "i1").try_recv(), Ok(Ok(_))));
}

#[test]
fn full_disk_is_not_taken_for_working_when_files_can_be_opened() {
    let disk = Disk::default();
    let mut engine = engine_on(&disk, 1, 1);
    disk.leave_room(0);
    let mut tried = 0;
    while engine.status().halted.is_none() {
        tried += 1;
        drop(propose(&mut engine, &format!("i{tried}")));
    }
    for _ in 0..400 {
        engine.round([], 1).expect("works");
        assert!(engine.status().halted.is_some());
    }
    // The interval still grows, because the disk did not work in between.
    assert_eq!(engine.parts().store.reopened, 6);
}

#[test]
fn failed_disk_is_tried_at_increasing_intervals() {
    let (mut trio, leader) = with_instances(1);
    trio.break_disk(leader, true);
    drop(propose(trio.at(leader), "i1"));
    let mut looked = Vec::new();
    for tick in 1..=400 {
        let before = trio.at(leader).parts().store.reopened;
        trio.at(leader).round([], 1).expect("works");
        if trio.at(leader).parts().store.reopened > before {
            looked.push(tick);
        }
    }
    assert_eq!(looked, [10, 30, 70, 150, 250, 350]);
}

#[test]
fn disk_that_lost_durable_data_stops_the_replica() {
    for forgets_all in [true, false] {
        let disk = Disk::default();
        let mut engine = engine_on(&disk, 1, 1);
        let old = disk.files();
        assert!(matches!(propose(&mut engine, "i0").try_recv(), Ok(Ok(_))));
        set_broken(&disk, true);
        drop(propose(&mut engine, "i1"));
        assert!(engine.status().halted.is_some());
        set_broken(&disk, false);
        disk.replace(if forgets_all {
            old.into_keys().map(|name| (name, Vec::new())).collect()
        } else {
            old
        });
        let ended = (0..20).find_map(|_| engine.round([], 1).err());
        let ended = ended.expect("does not go on");
        if forgets_all {
            assert!(matches!(ended, FatalError::Storage(_)), "{ended}")
        } else {
            assert!(matches!(ended, FatalError::Forgotten { .. }), "{ended}")
        }
    }
}

/// The leader may count an entry as committed that this replica has stored and not yet applied.
#[test]
fn disk_that_lost_an_acknowledged_entry_stops_the_replica() {
    let (mut trio, leader) = with_instances(2);
    let follower = trio.others(leader)[0];
    let old = trio.disks[&follower].files();
    let applied = trio.at(follower).status().applied;
    drop(propose(trio.at(leader), "i2"));
    trio.carry(leader, follower);
    let stored = trio.at(follower).parts().store.written.last().cloned();
    assert_eq!(stored.map(|save| save.entries), Some(vec![applied + 1]));
    assert_eq!(trio.at(follower).status().applied, applied);

    trio.break_disk(follower, true);
    drop(propose(trio.at(leader), "i3"));
    trio.carry(leader, follower);
    assert!(trio.at(follower).status().halted.is_some());
    trio.disks[&follower].replace(old);
    trio.break_disk(follower, false);
    let ended = (0..20).find_map(|_| trio.at(follower).round([], 1).err());
    assert!(
        matches!(ended, Some(FatalError::Forgotten { .. })),
        "{ended:?}"
    );
}

#[test]
fn damaged_data_after_a_disk_failure_stops_the_replica() {
    let disk = Disk::default();
    let mut engine = engine_on(&disk, 1, 1);
    set_broken(&disk, true);
    drop(propose(&mut engine, "i0"));
    set_broken(&disk, false);
    let files = disk.files().into_iter();
    disk.replace(
        files
            .map(|(name, bytes)| (name, vec![7; bytes.len()]))
            .collect(),
    );
    let ended = (0..20).find_map(|_| engine.round([], 1).err());
    assert!(matches!(ended, Some(FatalError::Storage(_))), "{ended:?}");
}

#[test]
fn replica_with_failed_disk_stops_when_asked() {
    let disk = Disk::default();
    let mut engine = engine_on(&disk, 1, 1);
    set_broken(&disk, true);
    drop(propose(&mut engine, "i0"));
    assert!(!engine.is_done());
    engine.round([Input::Stop], 0).expect("works");
    assert!(engine.is_done());
}
