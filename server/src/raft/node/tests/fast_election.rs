//! Tests for elections triggered by the leader's process exiting.

use super::*;

fn led_by_one(size: u64) -> Cluster {
    let mut cluster = Cluster::new(size, 1_000, 100);
    cluster.elect(1);
    cluster.propose_all(1, 1..=3);
    cluster.assert_converged();
    cluster
}

fn kill(cluster: &mut Cluster, id: u64) {
    let fatal = FatalError::Raft("killed".into());
    cluster.members.get_mut(&id).expect("a member").fatal = Some(fatal);
}

#[test]
fn first_voter_takes_over_immediately_when_the_leader_exits() {
    let mut cluster = led_by_one(3);
    kill(&mut cluster, 1);
    cluster.at(3).report_process_exited(ReplicaId(1));
    cluster.at(2).report_process_exited(ReplicaId(1));
    cluster.settle();
    assert!(cluster.is_leader(2));
    assert_eq!(cluster.at(3).leader_id(), ReplicaId(2));
    cluster.propose(2, 9).expect("should be the leader");
    cluster.settle();
    assert_eq!(cluster.at(2).applied(), cluster.at(3).applied());
}

#[test]
fn voter_keeps_campaigning_until_peers_notice_the_leader_exited() {
    let mut cluster = led_by_one(3);
    kill(&mut cluster, 1);
    cluster.at(2).report_process_exited(ReplicaId(1));
    cluster.settle();
    assert!(!cluster.is_leader(2), "nobody else was told");
    cluster.at(3).report_process_exited(ReplicaId(1));
    cluster.tick(2);
    assert!(cluster.is_leader(2) || cluster.is_leader(3));
}

#[test]
fn second_voter_wins_when_the_first_lacks_committed_entries() {
    let mut cluster = led_by_one(3);
    cluster.isolate(2);
    cluster.propose_all(1, 4..=6);
    let committed = cluster.at(1).commit();
    cluster.heal();
    kill(&mut cluster, 1);
    cluster.at(2).report_process_exited(ReplicaId(1));
    cluster.at(3).report_process_exited(ReplicaId(1));
    cluster.tick(2);
    assert!(cluster.is_leader(3));
    cluster.assert_converged();
    assert!(cluster.at(2).applied() >= committed);
}

#[test]
fn five_replicas_with_two_dead_elect_a_leader_without_timeout() {
    let mut cluster = led_by_one(5);
    kill(&mut cluster, 1);
    kill(&mut cluster, 2);
    for id in 3..=5 {
        cluster.at(id).report_process_exited(ReplicaId(1));
    }
    cluster.tick(2);
    let leader = cluster.wait_for_leader(&[3, 4, 5]);
    assert_eq!(leader, 3);
}

#[test]
fn false_exit_report_does_not_depose_the_leader() {
    let mut cluster = led_by_one(3);
    let term = cluster.at(1).term();
    cluster.at(2).report_process_exited(ReplicaId(1));
    cluster.settle();
    cluster.tick(3);
    assert!(cluster.is_leader(1));
    assert_eq!(cluster.at(2).leader_id(), ReplicaId(1));
    assert_eq!(cluster.at(1).term(), term);
    // Reporting a follower's exit has no effect either.
    cluster.at(2).report_process_exited(ReplicaId(3));
    cluster.at(1).report_process_exited(ReplicaId(3));
    cluster.settle();
    assert!(cluster.is_leader(1));
    assert_eq!(cluster.at(2).leader_id(), ReplicaId(1));
}
