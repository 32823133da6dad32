//! Multi-node Raft tests that run without a clock, threads or a network.

mod cadence;
mod cluster;
mod divergence;
mod fast_election;
mod late_rejection;
mod members;
mod stale_reads;

use super::super::entry::encode_command;
use super::super::testing::register;
use super::*;
use crate::raft::conf_change::LeaderTransferError;
use crate::raft::ready::ReadIndex;
use cluster::{Cluster, Disk, TICKS_MAX};
use trimtab_registry::cluster_version::SUPPORTED;
use trimtab_registry::command::Command;

#[test]
fn proposals_of_elected_leader_are_applied_on_all_replicas() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(2);
    cluster.propose_all(2, 1..=5);
    cluster.assert_converged();
    assert_eq!(cluster.instances(1), 5);
    let applied_proposals = &cluster.members[&2].applied_proposals;
    let proposals: Vec<u64> = applied_proposals.iter().map(|d| d.id.sequence).collect();
    assert_eq!(proposals, [1, 2, 3, 4, 5]);
    assert!(applied_proposals.iter().all(|d| d.result.is_ok()));
    assert_eq!(cluster.at(3).leader_id(), ReplicaId(2));
    assert_eq!(cluster.at(2).followers(), [ReplicaId(1), ReplicaId(3)]);
    assert!(cluster.at(3).followers().is_empty());
    assert!(cluster.at(2).is_caught_up_leader());
    assert!(!cluster.at(1).is_caught_up_leader());
}

#[test]
fn long_election_timeout_tolerates_a_stalled_leader_without_delaying_startup() {
    const ELECTION_TICKS: usize = 1_000;
    let mut cluster = Cluster::new(3, 1_000, 100);
    for id in 1..=3 {
        let config = cluster.configs.get_mut(&id).expect("a replica");
        config.election_ticks = ELECTION_TICKS;
        cluster.restart(id);
    }

    cluster.tick(ELECTION_TICKS / 2);
    let leader = cluster.at(1).leader_id();
    assert_ne!(leader, ReplicaId::NONE);

    let follower = leader.0 % 3 + 1;
    cluster.isolate(leader.0);
    cluster.tick(ELECTION_TICKS - 10);
    assert_eq!(cluster.at(follower).leader_id(), leader);
    cluster.tick(2 * ELECTION_TICKS);
    assert!(![leader, ReplicaId::NONE].contains(&cluster.at(follower).leader_id()));
}

#[test]
fn long_election_timeout_elects_a_leader_despite_slow_messages() {
    // Twice the longest default election timeout.
    const DELAY_TICKS: usize = 40;
    let mut cluster = Cluster::new(3, 1_000, 100);
    for id in 1..=3 {
        let config = cluster.configs.get_mut(&id).expect("a replica");
        config.election_ticks = 200;
        cluster.restart(id);
    }
    let is_elected = (0..200).any(|_| {
        let arriving = std::mem::take(&mut cluster.in_flight);
        for _ in 0..DELAY_TICKS {
            (1..=3).for_each(|id| cluster.at(id).tick());
        }
        for message in arriving {
            cluster.deliver(message);
        }
        (1..=3).for_each(|id| cluster.work(id));
        (1..=3).any(|id| cluster.at(id).is_caught_up_leader())
    });
    assert!(is_elected);
}

#[test]
fn single_replica_commits_immediately() {
    let mut cluster = Cluster::new(1, 1_000, 100);
    cluster.elect(1);
    cluster.propose_all(1, 1..=3);
    assert_eq!(cluster.instances(1), 3);
    cluster.restart(1);
    cluster.elect(1);
    assert_eq!(cluster.instances(1), 3);
}

#[test]
fn follower_forwards_proposals_only_when_there_is_a_leader() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.settle();
    assert_eq!(cluster.propose(1, 1), Err(ProposalDropped::NoLeader));
    cluster.elect(2);
    cluster.propose_all(1, 2..=2);
    cluster.assert_converged();
    assert_eq!(cluster.instances(1), 1);
    let applied_proposals = &cluster.members[&1].applied_proposals;
    let own = applied_proposals
        .iter()
        .filter(|decision| decision.id.incarnation == 101);
    assert_eq!(
        own.map(|decision| decision.id.sequence).collect::<Vec<_>>(),
        [2]
    );
}

/// A leader that resumes after a pause can find stale proposals in its queue.
#[test]
fn late_proposal_has_no_effect_in_a_later_term() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(2);
    cluster.propose(1, 1).expect("knows the leader");
    cluster.work(1);
    let late = cluster.in_flight.pop_front().expect("a proposal");
    assert_eq!(late.get_msg_type(), MessageType::MsgPropose);
    assert_eq!(
        cluster.at(2).transfer_leadership(Some(ReplicaId(3))),
        Ok(())
    );
    cluster.settle();
    cluster.deliver(late.clone());
    cluster.settle();
    assert_eq!(
        cluster.at(3).transfer_leadership(Some(ReplicaId(2))),
        Ok(())
    );
    cluster.settle();
    let last = cluster.at(2).last_index();
    cluster.deliver(late);
    cluster.settle();
    assert_eq!(cluster.at(2).last_index(), last + 1);
    cluster.assert_converged();
    assert_eq!(cluster.instances(2), 0);
    assert!(cluster.members[&1].applied_proposals.is_empty());
}

#[test]
fn proposals_of_a_round_share_one_message() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    let commands = (1..=50)
        .map(|sequence| {
            let command = register("catalog", &format!("i{sequence}"));
            let proposal_id = ProposalId {
                incarnation: 101,
                sequence,
                term: 2,
            };
            (proposal_id, encode_command(&command))
        })
        .collect();
    cluster
        .at(1)
        .propose(commands)
        .expect("should be the leader");
    let batch = cluster.at(1).next_batch().expect("there is work");
    let appends: Vec<usize> = batch.messages.iter().map(|m| m.entries.len()).collect();
    assert_eq!(appends, [50, 50]);
    assert_eq!(batch.save.expect("entries to save").entries.len(), 50);
}

#[test]
fn follower_acknowledges_entries_only_after_they_are_saved() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.propose(1, 1).expect("should be the leader");
    cluster.work(1);
    let append = cluster
        .in_flight
        .iter()
        .find(|message| message.to == 2)
        .cloned()
        .expect("an append");
    cluster.at(2).step(11, append).expect("is accepted");
    let batch = cluster.at(2).next_batch().expect("there is work");
    assert!(batch.messages.is_empty());
    assert!(batch.save.is_some());
    assert_eq!(batch.messages_after_save.len(), 1);
    // No further batch is available until this one is saved.
    assert!(cluster.at(2).next_batch().is_none());
}

#[test]
fn restarted_replicas_continue_from_their_disks() {
    let mut cluster = Cluster::new(3, 7, 3);
    cluster.elect(1);
    cluster.propose_all(1, 1..=20);
    cluster.assert_converged();
    for id in 1..=3 {
        cluster.restart(id);
    }
    cluster.elect(3);
    cluster.assert_converged();
    assert_eq!(cluster.instances(2), 20);
    cluster.propose_all(3, 21..=22);
    cluster.assert_converged();
    assert_eq!(cluster.instances(1), 22);
}

#[test]
fn follower_far_behind_catches_up_by_snapshot() {
    let mut cluster = Cluster::new(3, 10, 2);
    cluster.elect(1);
    cluster.isolate(3);
    cluster.propose_all(1, 1..=35);
    assert!(cluster.at(1).snapshot_index() > 30);
    cluster.heal();
    cluster.tick(10);
    cluster.assert_converged();
    assert_eq!(cluster.members[&3].restores, 1);
    assert_eq!(cluster.instances(3), 35);
    // After a restart, the follower resumes from the persisted snapshot.
    cluster.restart(3);
    cluster.tick(10);
    cluster.propose_all(1, 36..=36);
    cluster.assert_converged();
    assert_eq!(cluster.instances(3), 36);
}

#[test]
fn follower_a_little_behind_catches_up_by_entries() {
    let mut cluster = Cluster::new(3, 10, 100);
    cluster.elect(1);
    cluster.isolate(3);
    cluster.propose_all(1, 1..=35);
    cluster.heal();
    cluster.tick(10);
    cluster.assert_converged();
    assert_eq!(cluster.members[&3].restores, 0);
}

#[test]
fn lost_snapshot_is_sent_again() {
    let mut cluster = Cluster::new(3, 10, 2);
    cluster.elect(1);
    cluster.isolate(3);
    cluster.propose_all(1, 1..=35);
    // Heal the partition, but drop the snapshot.
    cluster.partitions.remove(&(3, 1));
    cluster.partitions.remove(&(1, 3));
    cluster.at(1).tick();
    cluster.at(1).tick();
    cluster.work(1);
    while let Some(message) = cluster.in_flight.pop_front() {
        if message.get_msg_type() == MessageType::MsgSnapshot {
            cluster
                .at(1)
                .report_snapshot(ReplicaId(3), SnapshotStatus::Failure);
        } else {
            cluster.deliver(message);
        }
        for id in 1..=3 {
            cluster.work(id);
        }
    }
    assert_eq!(cluster.members[&3].restores, 0);
    cluster.tick(10);
    cluster.assert_converged();
    assert_eq!(cluster.members[&3].restores, 1);
}

#[test]
fn isolated_leader_steps_down_and_its_uncommitted_entries_are_replaced() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.propose_all(1, 1..=1);
    cluster.isolate(1);
    cluster
        .propose(1, 2)
        .expect("should still consider itself the leader");
    cluster.settle();
    let changes = cluster.members[&1].role_changes;
    cluster.tick(25);
    assert_ne!(cluster.at(1).role(), Role::Leader);
    assert_eq!(cluster.at(1).leader_id(), ReplicaId::NONE);
    assert!(cluster.members[&1].role_changes > changes);
    let successor = cluster.wait_for_leader(&[2, 3]);
    cluster.propose_all(successor, 3..=3);
    cluster.heal();
    cluster.tick(25);
    cluster.assert_converged();
    // Proposals 1 and 3 were applied, but proposal 2 was not.
    assert_eq!(cluster.instances(1), 2);
    let proposals: Vec<u64> = cluster.members[&1]
        .applied_proposals
        .iter()
        .filter(|applied_proposals| applied_proposals.id.incarnation == 101)
        .map(|applied_proposals| applied_proposals.id.sequence)
        .collect();
    assert_eq!(proposals, [1]);
}

#[test]
fn returning_old_leader_does_not_disturb_the_new_one() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.isolate(1);
    cluster.wait_for_leader(&[2, 3]);
    let term = cluster.at(2).term();
    // Pre-vote kept the old leader from raising its term while it was isolated.
    cluster.heal();
    cluster.tick(5);
    assert_eq!(cluster.at(1).term(), term);
    assert_eq!(cluster.at(2).term(), term);
}

#[test]
fn leadership_is_transferred_to_an_up_to_date_voter() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.propose_all(1, 1..=3);
    cluster.isolate(3);
    cluster.propose_all(1, 4..=4);
    cluster.tick(20);
    assert_eq!(cluster.at(1).transfer_leadership(None), Ok(()));
    assert_eq!(cluster.propose(1, 5), Err(ProposalDropped::NoLeader));
    cluster.settle();
    assert_eq!(cluster.at(2).role(), Role::Leader);
    assert_eq!(cluster.at(1).leader_id(), ReplicaId(2));
    let rejected = cluster.at(1).transfer_leadership(None);
    assert_eq!(rejected, Err(LeaderTransferError::NotLeader));
}

#[test]
fn read_on_any_replica_returns_the_commit_index() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.settle();
    assert!(!cluster.at(1).can_read());
    cluster.elect(1);
    cluster.propose_all(1, 1..=4);
    let commit = cluster.at(1).commit();
    for id in 1..=3 {
        assert!(cluster.at(id).can_read());
        cluster.at(id).read_index(40 + id);
        cluster.settle();
        let read = ReadIndex {
            read_id: 40 + id,
            index: commit,
        };
        assert_eq!(cluster.members[&id].reads, [read]);
    }
}

#[test]
fn read_ignores_a_response_meant_for_an_earlier_process() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.at(2).read_index(7);
    while !cluster
        .in_flight
        .iter()
        .any(|message| message.get_msg_type() == MessageType::MsgReadIndexResp)
    {
        let ids: Vec<u64> = cluster.members.keys().copied().collect();
        ids.into_iter().for_each(|id| cluster.work(id));
        let is_response =
            |message: &Message| message.get_msg_type() == MessageType::MsgReadIndexResp;
        if !cluster.in_flight.iter().any(is_response) {
            let message = cluster.in_flight.pop_front().expect("is in flight");
            cluster.deliver(message);
        }
    }
    // Delay the response while the replica restarts and its peers commit another entry.
    let mut late = std::mem::take(&mut cluster.in_flight);
    late.retain(|message| message.get_msg_type() == MessageType::MsgReadIndexResp);
    cluster.configs.get_mut(&2).expect("a member").incarnation += 1_000;
    cluster.restart(2);
    cluster.isolate(2);
    cluster.propose_all(1, 1..=1);
    cluster.heal();
    cluster.at(2).read_index(7);
    cluster.work(2);
    cluster.in_flight.clear();
    for message in late {
        cluster.deliver(message);
    }
    cluster.work(2);
    assert_eq!(cluster.members[&2].reads, []);
}

#[test]
fn isolated_leader_does_not_serve_reads() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.isolate(1);
    cluster.at(1).read_index(7);
    cluster.settle();
    cluster.tick(25);
    assert!(cluster.members[&1].reads.is_empty());
}

#[test]
fn sole_voter_saves_its_former_leaders_entries_before_campaigning() {
    fn from_former_leader(kind: MessageType) -> Message {
        let mut message = Message {
            from: 2,
            to: 1,
            term: 2,
            ..Message::default()
        };
        message.set_msg_type(kind);
        message
    }

    let triggers: [fn(&mut Replica); 3] = [
        |replica| (0..20).for_each(|_| replica.tick()),
        |replica| replica.report_process_exited(ReplicaId(2)),
        |replica| {
            let handover = from_former_leader(MessageType::MsgTimeoutNow);
            replica.step(12, handover).expect("is accepted");
        },
    ];
    for trigger in triggers {
        let mut cluster = Cluster::new(1, 1_000, 100);
        cluster.settle();
        let last = cluster.at(1).last_index();
        let append = Message {
            index: last,
            log_term: 1,
            entries: vec![Entry {
                index: last + 1,
                term: 2,
                ..Entry::default()
            }],
            ..from_former_leader(MessageType::MsgAppend)
        };
        cluster.at(1).step(12, append).expect("is accepted");
        assert_eq!(cluster.at(1).last_index(), last + 1);

        trigger(cluster.at(1));
        cluster.settle();
        cluster.wait_for_leader(&[1]);
    }
}

#[test]
fn messages_from_id_0_and_from_the_replica_itself_are_rejected() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    for from in [0, 1] {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgHeartbeat);
        message.from = from;
        message.to = 1;
        message.term = 5;
        let rejected = cluster.at(1).step(11, message);
        let Err(StepError::Rejected(MessageError::NotAMember { .. })) = rejected else {
            panic!("{rejected:?}");
        };
    }
    assert_eq!(cluster.at(1).term(), 1);
}

#[test]
fn replica_with_emptied_disk_stops_when_it_follows_the_leader() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.propose_all(1, 1..=5);
    cluster.start(2, Disk::new(3));
    cluster.at(1).tick();
    cluster.at(1).tick();
    cluster.work(1);
    let heartbeat = cluster
        .in_flight
        .iter()
        .find(|m| m.to == 2 && m.get_msg_type() == MessageType::MsgHeartbeat)
        .cloned()
        .expect("a heartbeat");
    // Heartbeats from other senders or stale terms aren't evidence of data loss.
    for (from, term) in [(3, heartbeat.term), (9, heartbeat.term), (1, 1)] {
        let mut other = heartbeat.clone();
        (other.from, other.term) = (from, term);
        assert!(cluster.at(2).step(10 + from, other).is_ok());
        assert_eq!(cluster.at(2).commit(), 1);
    }
    assert!(cluster.at(2).step(11, heartbeat.clone()).is_ok());
    let rejected = cluster.at(2).step(11, heartbeat);
    let Err(StepError::Fatal(FatalError::LostEntries { last: 1, .. })) = rejected else {
        panic!("{rejected:?}");
    };
}

#[test]
fn unreadable_snapshot_is_rejected_and_replaces_nothing() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgSnapshot);
    message.from = 1;
    message.to = 2;
    message.term = cluster.at(1).term();
    let mut snapshot = cluster.members[&2].disk.snapshot.clone();
    snapshot.mut_metadata().index = 100;
    snapshot.data = Bytes::from_static(b"\x01nonsense");
    message.set_snapshot(snapshot);
    assert!(matches!(
        cluster.at(2).step(11, message),
        Err(StepError::Rejected(MessageError::Malformed { .. }))
    ));
    cluster.settle();
    assert_eq!(cluster.members[&2].restores, 0);
}

#[test]
fn decoded_snapshot_is_not_decoded_again() {
    let mut cluster = Cluster::new(3, 10, 2);
    cluster.elect(1);
    cluster.isolate(3);
    cluster.propose_all(1, 1..=35);
    let mut snapshot = cluster.members[&1].disk.snapshot.clone();
    let state = decode_state(&snapshot.data).expect("was encoded");
    snapshot.data = Bytes::from_static(b"\x01nonsense");
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgSnapshot);
    message.from = 1;
    message.to = 3;
    message.term = cluster.at(1).term();
    message.set_snapshot(snapshot);
    let taken = cluster.at(3).step_snapshot(11, message, state);
    assert!(taken.is_ok(), "{taken:?}");
    cluster.work(3);
    assert_eq!(cluster.members[&3].restores, 1);
    assert!(cluster.instances(3) > 25);
}

#[test]
fn unreadable_committed_entry_stops_the_replica() {
    let mut cluster = Cluster::new(1, 1_000, 100);
    cluster.elect(1);
    let proposal_id = ProposalId {
        incarnation: 101,
        sequence: 1,
        term: cluster.at(1).term(),
    };
    let newer = encode_command(&Command::SetClusterVersion(SUPPORTED + 1));
    cluster
        .at(1)
        .propose(vec![(proposal_id, newer)])
        .expect("should be the leader");
    let member = cluster.members.get_mut(&1).expect("a member");
    let batch = member.replica.next_batch().expect("there is work");
    member.disk.save(batch.save.expect("an entry to save"));
    let stopped = member
        .replica
        .complete_batch()
        .expect_err("it must not be skipped");
    assert!(matches!(stopped, FatalError::UnreadableEntry { .. }));
    let stopped = stopped.to_string();
    assert!(
        stopped.contains("run the same release as the other replicas"),
        "{stopped}"
    );
}
