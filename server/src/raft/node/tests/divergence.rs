//! Tests for diverged logs and stuck followers.

use super::*;

/// Long enough for a diverged replica to stop.
const MANY_TICKS: usize = 300;

/// Returns a cluster in which isolated replica 1 holds the only copy of 5 committed changes.
///
/// Replica 2 was restarted from an old copy of its disk and now leads the majority. With
/// `reuses_term`, that copy predates replica 1's election, so both lead in the same term.
fn after_data_loss(reuses_term: bool) -> Cluster {
    let mut cluster = Cluster::new(3, 1_000, 100);
    if !reuses_term {
        cluster.elect(1);
        cluster.assert_converged();
    }
    let copy = cluster.members[&2].disk.clone();
    cluster.isolate(3);
    if reuses_term {
        cluster.elect(1);
    }
    cluster.propose_all(1, 1..=5);
    cluster.heal();
    cluster.isolate(1);
    cluster.start(2, copy);
    cluster.restart(3);
    cluster.elect(2);
    assert_eq!(cluster.at(1).term() == cluster.at(2).term(), reuses_term);
    cluster
}

fn diverged(cluster: &Cluster) -> Vec<u64> {
    let members = cluster.members.iter();
    let fatal =
        members.filter(|(_, member)| matches!(member.fatal, Some(FatalError::Diverged { .. })));
    fatal.map(|(id, _)| *id).collect()
}

#[test]
fn diverged_minority_stops_and_keeps_its_entries() {
    for reuses_term in [false, true] {
        // Cover a new log that is shorter than, equal to and longer than the old one.
        for changes in [0, 2, 4, 5, 6, 20] {
            for restarts in [false, true] {
                let case = format!("{reuses_term}, {changes}, {restarts}");
                let mut cluster = after_data_loss(reuses_term);
                cluster.propose_all(2, 101..=100 + changes);
                let entries = cluster.members[&1].disk.entries.clone();
                if restarts {
                    cluster.restart(1);
                } else {
                    cluster.tick(30);
                }
                cluster.heal();
                cluster.tick(MANY_TICKS);
                assert_eq!(diverged(&cluster), [1], "{case}");
                let kept = &cluster.members[&1].disk.entries;
                assert!(kept.starts_with(&entries[..entries.len() - 1]), "{case}");
                cluster.propose_all(2, 201..=201);
                cluster.assert_converged();
            }
        }
    }
}

#[test]
fn diverged_leader_stops_and_its_followers_continue() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.propose_all(1, 1..=3);
    cluster.assert_converged();
    let other = Entry {
        index: cluster.at(1).applied(),
        ..Entry::default()
    };
    cluster.at(1).log_hashes.push(&other);
    cluster.tick(3);
    assert_eq!(cluster.at(2).contradicted_by(), Some(ReplicaId(1)));
    assert_eq!(cluster.at(3).contradicted_by(), Some(ReplicaId(1)));
    cluster.tick(TICKS_MAX);
    assert_eq!(diverged(&cluster), [1]);
    let leader = cluster.wait_for_leader(&[2, 3]);
    cluster.propose_all(leader, 4..=4);
    cluster.assert_converged();
}

#[test]
fn hashes_agree_after_snapshots_and_restarts() {
    let mut cluster = Cluster::new(3, 10, 2);
    cluster.elect(1);
    cluster.isolate(3);
    cluster.propose_all(1, 1..=35);
    cluster.restart(2);
    cluster.heal();
    cluster.tick(MANY_TICKS);
    assert_eq!(cluster.members[&3].restores, 1);
    let hashes = [1, 2, 3].map(|id| cluster.at(id).log_hashes.latest());
    assert_eq!(hashes, [hashes[0]; 3]);
    assert_ne!(hashes[0], 0);
}

#[test]
fn stuck_follower_is_reported_until_it_makes_progress() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.isolate(3);
    cluster.tick(MANY_TICKS);
    assert_eq!(
        cluster.at(1).stuck_followers(),
        [],
        "follower is up to date"
    );
    cluster.propose_all(1, 1..=1);
    cluster.tick(100);
    assert_eq!(cluster.at(1).stuck_followers(), []);
    cluster.tick(MANY_TICKS);
    assert_eq!(cluster.at(1).stuck_followers(), [ReplicaId(3)]);
    cluster.heal();
    cluster.tick(10);
    assert_eq!(cluster.at(1).stuck_followers(), []);
}
