//! Tests for membership changes, including across leader changes.

use super::super::super::membership::{Contact, Record};
use super::*;
use crate::raft::conf_change::{Change, ChangeError, ChangeProposal};
use trimtab_registry::command::Revoke;
use trimtab_registry::text::Identity;

/// Upper bound on the messages needed to complete a change.
const DELIVERIES_MAX: usize = 120;

fn add(id: u64, disk_id: u64) -> Change {
    let address = format!("replica-{disk_id}:1");
    let member = Contact { address, disk_id };
    Change::Add {
        id: ReplicaId(id),
        member,
    }
}

fn promote(id: u64) -> Change {
    Change::Promote {
        id: ReplicaId(id),
        replacing: None,
    }
}

fn replace(replaced: u64, id: u64) -> Change {
    Change::Promote {
        id: ReplicaId(id),
        replacing: Some(ReplicaId(replaced)),
    }
}

fn remove(id: u64) -> Change {
    Change::Remove {
        id: ReplicaId(id),
        force: false,
    }
}

impl Cluster {
    fn propose_change(
        &mut self,
        leader: u64,
        change: &Change,
    ) -> Result<ChangeProposal, ChangeError> {
        let proposal_id = ProposalId {
            incarnation: 7,
            sequence: 1,
            term: self.at(leader).term(),
        };
        self.at(leader)
            .propose_change(proposal_id, change, Record::default())
    }

    /// Makes a change and waits until it is complete.
    fn change(&mut self, leader: u64, change: &Change) {
        assert_eq!(
            self.propose_change(leader, change),
            Ok(ChangeProposal::Appended)
        );
        self.settle();
        self.tick(5);
        assert!(!self.at(leader).is_changing(), "{change:?}");
    }

    /// Adds a learner and checks that it catches up.
    fn learner(&mut self, leader: u64, id: u64) {
        self.join(id, 10 + id);
        self.change(leader, &add(id, 10 + id));
        assert_eq!(self.at(leader).lag_of(ReplicaId(id)), 0);
    }

    fn voters(&mut self, at: u64) -> Vec<u64> {
        self.at(at).roles().voters.clone()
    }

    fn fatal(&self, id: u64) -> Option<&FatalError> {
        self.members[&id].fatal.as_ref()
    }
}

#[test]
fn revoked_operator_cannot_change_members() {
    let mut cluster = Cluster::new(1, 1_000, 100);
    cluster.elect(1);
    let ann = "spiffe://trimtab/operator/ann";
    let revocation = Command::Revoke(Revoke {
        identities: vec![Identity::parse(ann).expect("is valid")],
        action: trimtab_registry::command::RevokeAction::Revoke,
        change: trimtab_registry::command::Change::default(),
    });
    let proposal_id = ProposalId {
        incarnation: 7,
        sequence: 1,
        term: cluster.at(1).term(),
    };
    let proposed = vec![(proposal_id, encode_command(&revocation))];
    cluster
        .at(1)
        .propose(proposed)
        .expect("should be the leader");
    cluster.settle();
    let record = Record {
        identity: ann.to_owned(),
        ..Record::default()
    };
    let rejected = cluster
        .at(1)
        .propose_change(proposal_id, &add(4, 14), record);
    assert!(
        matches!(rejected, Err(ChangeError::Revoked(_))),
        "{rejected:?}"
    );
}

#[test]
fn cluster_grows_from_one_to_three_replicas_with_equal_registries() {
    let mut cluster = Cluster::new(1, 1_000, 100);
    cluster.elect(1);
    cluster.propose_all(1, 1..=5);
    for id in [2, 3] {
        cluster.learner(1, id);
        assert_eq!(cluster.members[&id].restores, 1);
        cluster.change(1, &promote(id));
    }
    assert_eq!(cluster.voters(3), [1, 2, 3]);
    cluster.propose_all(1, 6..=7);
    cluster.assert_converged();
    assert_eq!(cluster.instances(3), 7);
    // Any two of the three replicas now form a quorum.
    cluster.isolate(1);
    let leader = cluster.wait_for_leader(&[2, 3]);
    cluster.propose_all(leader, 8..=8);
    assert_eq!(cluster.instances(leader), 8);
    // The proposing leader reports each of its four changes once.
    let proposals = cluster.members[&1].changed.len();
    assert_eq!(proposals, 4);
}

#[test]
fn learner_gets_entries_and_is_not_part_of_the_quorum() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.learner(1, 4);
    cluster.isolate(4);
    cluster.propose_all(1, 1..=3);
    assert_eq!(cluster.instances(1), 3);
    cluster.heal();
    cluster.tick(5);
    cluster.assert_converged();
    assert_eq!(cluster.instances(4), 3);
    assert!(cluster.at(4).can_read());
    cluster.at(4).read_index(9);
    cluster.settle();
    assert_eq!(cluster.members[&4].reads.len(), 1);
    // One of three voters plus a learner isn't a quorum.
    cluster.isolate(1);
    cluster.isolate(2);
    cluster.tick(60);
    assert_ne!(cluster.at(3).role(), Role::Leader);
    // The learner forgets a leader that it no longer hears from.
    assert_eq!(cluster.at(4).leader_id(), ReplicaId::NONE);
    assert!(!cluster.at(4).can_read());
    assert_eq!(cluster.at(4).role(), Role::Follower);
}

#[test]
fn learner_is_not_promoted_until_it_has_received_a_snapshot() {
    let mut cluster = Cluster::new(1, 1_000, 100);
    cluster.elect(1);
    cluster.join(2, 12);
    cluster.propose_change(1, &add(2, 12)).expect("is accepted");
    for _ in 0..10 {
        cluster.at(1).tick();
        for id in [1, 2] {
            cluster.work(id);
            for message in std::mem::take(&mut cluster.in_flight) {
                if message.snapshot.is_none() {
                    cluster.deliver(message);
                }
            }
        }
    }

    let rejected = cluster.propose_change(1, &promote(2));
    assert!(
        matches!(rejected, Err(ChangeError::Behind { .. })),
        "{rejected:?}"
    );
}

#[test]
fn second_membership_change_is_rejected_until_the_first_is_complete() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.join(4, 14);
    assert_eq!(
        cluster.propose_change(1, &add(4, 14)),
        Ok(ChangeProposal::Appended)
    );
    assert_eq!(
        cluster.propose_change(1, &add(5, 15)),
        Err(ChangeError::InProgress)
    );
    cluster.settle();
    assert_eq!(
        cluster.propose_change(1, &add(4, 14)),
        Ok(ChangeProposal::Unchanged)
    );
    assert_eq!(
        cluster.propose_change(2, &add(5, 15)),
        Err(ChangeError::NotLeader)
    );
    cluster.tick(3);
    cluster.assert_converged();
    assert!(cluster.at(1).membership().get(ReplicaId(5)).is_none());
}

#[test]
fn dead_voter_is_replaced_in_one_change_and_learns_of_it_later() {
    let mut cluster = Cluster::new(3, 10, 2);
    cluster.elect(1);
    cluster.propose_all(1, 1..=20);
    cluster.isolate(3);
    cluster.learner(1, 4);
    cluster.tick(25);
    cluster.change(1, &replace(3, 4));
    assert_eq!(cluster.voters(1), [1, 2, 4]);
    assert!(cluster.at(1).membership().was_removed(13));
    // When the removed replica reconnects, its campaigns fail without raising the term.
    let term = cluster.at(1).term();
    cluster.heal();
    cluster.tick(40);
    assert_eq!(cluster.at(1).term(), term);
    assert_eq!(cluster.at(1).role(), Role::Leader);
    assert_eq!(
        cluster.propose_change(1, &remove(3)),
        Ok(ChangeProposal::Unchanged)
    );
    assert_eq!(
        cluster.propose_change(1, &remove(9)),
        Err(ChangeError::NotAMember { id: ReplicaId(9) })
    );
}

#[test]
fn removed_replica_stops_when_it_learns_of_the_removal() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.learner(1, 4);
    // The outgoing voter is part of the joint configuration, so it learns of the change.
    cluster.change(1, &replace(3, 4));
    cluster.propose_all(1, 1..=2);
    cluster.assert_converged();
    assert_eq!(cluster.voters(2), [1, 2, 4]);
    if let Some(fatal) = cluster.fatal(3) {
        assert!(matches!(fatal, FatalError::Removed { id: ReplicaId(3) }));
        assert!(fatal.to_string().contains("trimtab cluster readmit 3"));
    }
}

#[test]
fn next_leader_ends_a_joint_configuration() {
    let mut joint = 0;
    for deliveries in 0..DELIVERIES_MAX {
        // With a snapshot after each entry, some snapshots contain a joint configuration.
        let mut cluster = Cluster::new(3, 1 + (deliveries as u64 % 2) * 50, 5);
        cluster.elect(1);
        cluster.learner(1, 4);
        assert_eq!(
            cluster.propose_change(1, &replace(3, 4)),
            Ok(ChangeProposal::Appended)
        );
        cluster.deliver_some(deliveries);
        joint += usize::from(!cluster.at(1).roles().voters_outgoing.is_empty());
        cluster.isolate(1);
        cluster.settle();
        let leader = cluster.wait_for_leader(&[2, 3, 4]);
        // The leader restarts from its disk.
        cluster.restart(leader);
        let leader = cluster.wait_for_leader(&[2, 3, 4]);
        cluster.propose_all(leader, 1..=1);
        cluster.tick(5);
        assert!(!cluster.at(leader).is_changing(), "{deliveries}");
        cluster.heal();
        cluster.tick(30);
        let leader = cluster.wait_for_leader(&[1, 2, 3, 4]);
        cluster.propose_all(leader, 2..=2);
        cluster.tick(5);
        let voters = cluster.voters(leader);
        assert!(voters == [1, 2, 3] || voters == [1, 2, 4], "{voters:?}");
        for id in voters {
            assert_eq!(cluster.instances(id), 2, "{deliveries}");
            assert_eq!(cluster.fatal(id).map(ToString::to_string), None);
        }
    }
    assert!(joint > 0, "no run crashed during the joint configuration");
}

#[test]
fn removed_leader_stops_and_the_others_continue() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    assert_eq!(
        cluster.propose_change(1, &remove(2)),
        Ok(ChangeProposal::Appended)
    );
    cluster.work(1);
    // Replica 2 receives the entry that removes it, and becomes leader before that entry is
    // applied.
    cluster.isolate(1);
    cluster.partitions.remove(&(1, 2));
    cluster.deliver_some(4);
    cluster.isolate(1);
    for _ in 0..TICKS_MAX {
        if cluster.at(2).is_removed() {
            break;
        }
        cluster.tick(1);
    }
    // If replica 3 failed now, replica 1 could not be elected without replica 2.
    assert!(cluster.at(2).is_removed());
    assert_eq!(cluster.fatal(2).map(ToString::to_string), None);
    cluster.heal();
    cluster.tick(60);
    assert!(matches!(
        cluster.fatal(2),
        Some(FatalError::Removed { id: ReplicaId(2) })
    ));
    let leader = cluster.wait_for_leader(&[1, 3]);
    cluster.propose_all(leader, 1..=1);
    cluster.assert_converged();
    assert_eq!(cluster.voters(leader), [1, 3]);
}

#[test]
fn leader_that_removed_itself_stays_until_a_majority_knows() {
    let mut cluster = Cluster::new(2, 1_000, 100);
    cluster.elect(2);
    cluster.learner(2, 3);
    assert_eq!(
        cluster.propose_change(2, &replace(1, 3)),
        Ok(ChangeProposal::Appended)
    );
    while cluster.at(2).roles().voters_outgoing.is_empty() {
        cluster.deliver_some(1);
    }
    // Every replica has the entry that leaves the joint configuration, but none learns that it
    // committed.
    cluster.partitions.insert((3, 2));
    cluster.tick(3);
    cluster.heal();
    // Replica 1, which is being removed, becomes leader and completes the change.
    let timeout_now = cluster.at(2).timeout_now().expect("should be the leader");
    let to_first = Message {
        to: 1,
        ..timeout_now
    };
    cluster.at(1).step(12, to_first).expect("is accepted");
    for _ in 0..DELIVERIES_MAX {
        if cluster.at(1).is_removed() {
            break;
        }
        cluster.deliver_some(1);
    }
    assert!(cluster.at(1).is_removed());
    for id in [2, 3] {
        assert!(!cluster.at(id).membership().was_removed(11), "{id}");
    }
    // Drop replica 1's last messages and restart every replica from disk.
    cluster.in_flight.clear();
    for id in [1, 2, 3] {
        cluster.restart(id);
    }
    let leader = cluster.wait_for_leader(&[2, 3]);
    cluster.propose_all(leader, 1..=1);
    cluster.tick(5);
    assert_eq!(cluster.voters(leader), [2, 3]);
    assert!(matches!(
        cluster.fatal(1),
        Some(FatalError::Removed { id: ReplicaId(1) })
    ));
}

#[test]
fn completed_membership_change_survives_the_loss_of_the_leader() {
    let mut cluster = Cluster::new(2, 1_000, 100);
    cluster.elect(1);
    cluster.learner(1, 3);
    let before = cluster.members[&1].changed.len();
    assert_eq!(
        cluster.propose_change(1, &promote(3)),
        Ok(ChangeProposal::Appended)
    );
    for _ in 0..DELIVERIES_MAX {
        if cluster.members[&1].changed.len() > before {
            break;
        }
        assert_eq!(
            cluster.propose_change(1, &remove(3)),
            Err(ChangeError::InProgress)
        );
        cluster.deliver_some(1);
    }
    assert_eq!(cluster.voters(1), [1, 2, 3]);
    // Lose the leader permanently, along with its in-flight messages.
    cluster.isolate(1);
    cluster.in_flight.clear();
    for id in [2, 3] {
        cluster.restart(id);
    }
    let leader = cluster.wait_for_leader(&[2, 3]);
    assert_eq!(cluster.voters(leader), [1, 2, 3]);
}

#[test]
fn returning_replica_follows_a_leader_with_a_reused_id() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.learner(1, 4);
    cluster.isolate(4);
    // While replica 4 is isolated, replica 2 is readmitted with a new disk and becomes the leader.
    cluster.change(1, &remove(2));
    cluster.join(2, 22);
    cluster.isolate(4);
    cluster.change(1, &add(2, 22));
    cluster.change(1, &promote(2));
    cluster
        .at(1)
        .transfer_leadership(Some(ReplicaId(2)))
        .expect("transfer should start");
    cluster.wait_for_leader(&[2]);
    cluster.propose_all(2, 1..=2);
    cluster.heal();
    cluster.tick(30);
    assert!(cluster.is_leader(2), "replica 2 should still be the leader");
    assert_eq!(cluster.instances(4), 2);
    assert_eq!(
        cluster
            .at(4)
            .membership()
            .get(ReplicaId(2))
            .map(|member| member.disk_id),
        Some(22)
    );
}

#[test]
fn returning_replica_votes_for_a_candidate_with_a_reused_id() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.isolate(3);
    // Replica 2 is readmitted with a new disk while replica 3 is isolated, and then replica 1
    // fails. Replicas 2 and 3 form a majority, but only replica 2 is electable.
    cluster.join(4, 14);
    cluster.change(1, &add(4, 14));
    cluster.change(1, &replace(2, 4));
    cluster.join(2, 22);
    cluster.isolate(3);
    cluster.change(1, &add(2, 22));
    cluster.change(1, &replace(4, 2));
    cluster.heal();
    cluster.isolate(1);
    cluster.isolate(4);
    let leader = cluster.wait_for_leader(&[2, 3]);
    assert_eq!(leader, 2);
    cluster.propose_all(2, 1..=1);
    cluster.tick(5);
    assert_eq!(cluster.instances(3), 1);
}

#[test]
fn last_voter_knows_of_a_removal_before_the_removed_replica_does() {
    let mut cluster = Cluster::new(2, 1_000, 100);
    cluster.elect(1);
    assert_eq!(
        cluster.propose_change(1, &remove(2)),
        Ok(ChangeProposal::Appended)
    );
    cluster.settle();
    assert!(matches!(
        cluster.fatal(2),
        Some(FatalError::Removed { id: ReplicaId(2) })
    ));
    // After a restart, replica 1 must not need the removed replica's vote.
    cluster.restart(1);
    cluster.wait_for_leader(&[1]);
    assert_eq!(cluster.voters(1), [1]);
}

#[test]
fn reused_id_with_new_disk_is_accepted() {
    let mut cluster = Cluster::new(3, 10, 50);
    cluster.elect(1);
    cluster.propose_all(1, 1..=15);
    cluster.isolate(3);
    cluster.tick(25);
    // Replica 3 loses its disk. Its earlier messages must not be attributed to its replacement.
    let mut stale = Message::default();
    stale.set_msg_type(MessageType::MsgAppendResponse);
    stale.from = 3;
    stale.to = 1;
    stale.term = cluster.at(1).term();
    stale.index = cluster.at(1).last_index();
    cluster.join(3, 33);
    cluster.heal();
    assert_eq!(
        cluster.propose_change(1, &add(3, 33)),
        Err(ChangeError::DiskMismatch { id: ReplicaId(3) })
    );
    let rejected = cluster.at(1).step(33, stale.clone());
    let Err(StepError::Rejected(MessageError::SenderDiskMismatch {
        from: ReplicaId(3), ..
    })) = rejected
    else {
        panic!("{rejected:?}");
    };
    cluster.change(1, &remove(3));
    assert_eq!(
        cluster.propose_change(1, &add(3, 13)),
        Err(ChangeError::DiskRemoved { id: ReplicaId(3) })
    );
    cluster.change(1, &add(3, 33));
    let rejected = cluster.at(1).step(13, stale);
    let Err(StepError::Rejected(MessageError::SenderDiskMismatch {
        from: ReplicaId(3), ..
    })) = rejected
    else {
        panic!("{rejected:?}");
    };
    cluster.tick(5);
    cluster.change(1, &promote(3));
    cluster.assert_converged();
    assert_eq!(cluster.fatal(3).map(ToString::to_string), None);
    assert_eq!(cluster.instances(3), 15);
    assert_eq!(cluster.voters(3), [1, 2, 3]);
}

#[test]
fn harmful_membership_changes_are_rejected_with_the_reason() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.tick(3);
    let rejected = [
        (add(2, 99), ChangeError::DiskMismatch { id: ReplicaId(2) }),
        (
            add(4, 12),
            ChangeError::DiskTaken {
                id: ReplicaId(4),
                other: ReplicaId(2),
            },
        ),
        (promote(9), ChangeError::NotAMember { id: ReplicaId(9) }),
        (remove(1), ChangeError::IsLeader { id: ReplicaId(1) }),
    ];
    for (change, error) in rejected {
        assert_eq!(cluster.propose_change(1, &change), Err(error));
    }
    assert_eq!(
        cluster.propose_change(1, &promote(2)),
        Ok(ChangeProposal::Unchanged)
    );
    let address = "replica-2:1".to_owned();
    let member = Contact {
        address: address.clone(),
        disk_id: 77,
    };
    let taken = cluster.propose_change(
        1,
        &Change::Add {
            id: ReplicaId(4),
            member,
        },
    );
    let (id, other) = (4, 2);
    assert_eq!(
        taken,
        Err(ChangeError::AddressTaken {
            id: ReplicaId(id),
            address,
            other: ReplicaId(other)
        })
    );

    cluster.isolate(2);
    cluster.tick(25);
    let lost = cluster
        .propose_change(1, &remove(3))
        .expect_err("should lose quorum");
    let ChangeError::LosesQuorum { unreachable, .. } = lost else {
        panic!("{lost}");
    };
    assert_eq!(unreachable, [ReplicaId(2)]);
    let forced = Change::Remove {
        id: ReplicaId(3),
        force: true,
    };
    assert_eq!(
        cluster.propose_change(1, &forced),
        Ok(ChangeProposal::Appended)
    );

    let mut alone = Cluster::new(1, 1_000, 100);
    alone.elect(1);
    assert_eq!(
        alone.propose_change(1, &remove(1)),
        Err(ChangeError::LastVoter { id: ReplicaId(1) })
    );
}

#[test]
fn learner_is_promoted_only_when_it_has_caught_up_and_is_active() {
    let mut cluster = Cluster::new(1, 5_000, 5_000);
    cluster.elect(1);
    cluster.learner(1, 2);
    cluster.isolate(2);
    cluster.propose_all(1, 1..=1_100);
    let behind = cluster
        .propose_change(1, &promote(2))
        .expect_err("learner is 1,100 entries behind");
    let ChangeError::Behind {
        id: ReplicaId(2),
        behind,
    } = behind
    else {
        panic!("{behind:?}");
    };
    assert!(behind >= 1_000);
    cluster.heal();
    cluster.tick(5);
    cluster.isolate(2);
    cluster.tick(25);
    assert_eq!(
        cluster.propose_change(1, &promote(2)),
        Err(ChangeError::Unresponsive { id: ReplicaId(2) })
    );
    cluster.heal();
    cluster.tick(5);
    cluster.change(1, &promote(2));
    assert_eq!(cluster.voters(2), [1, 2]);
}

#[test]
fn leadership_is_transferred_to_the_named_voter_and_never_to_a_learner() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.learner(1, 4);
    let rejected = cluster.at(1).transfer_leadership(Some(ReplicaId(4)));
    assert_eq!(
        rejected,
        Err(LeaderTransferError::NotAVoter { id: ReplicaId(4) })
    );
    assert_eq!(
        cluster.at(1).transfer_leadership(Some(ReplicaId(1))),
        Ok(())
    );
    assert_eq!(
        cluster.at(1).transfer_leadership(Some(ReplicaId(3))),
        Ok(())
    );
    cluster.settle();
    assert_eq!(cluster.at(3).role(), Role::Leader);

    let mut pair = Cluster::new(1, 1_000, 100);
    pair.elect(1);
    pair.learner(1, 2);
    let result = pair.at(1).transfer_leadership(None);
    assert_eq!(result, Err(LeaderTransferError::NoSuccessor));
}
