//! Tests for snapshot frequency.

use std::collections::BTreeMap;

use trimtab_registry::command::Command;
use trimtab_registry::instance::{METADATA_BYTES_MAX, METADATA_VALUE_BYTES_MAX, Metadata};

use super::*;

/// Returns a registration of about 4 KiB.
fn large_command(sequence: u64) -> Bytes {
    let mut command = register("catalog", &format!("i{sequence}"));
    let values = METADATA_BYTES_MAX / METADATA_VALUE_BYTES_MAX - 1;
    let value = || format!("{sequence:0>width$}", width = METADATA_VALUE_BYTES_MAX);
    let pairs: BTreeMap<_, _> = (0..values)
        .map(|number| (format!("k{number}"), value()))
        .collect();
    if let Command::Register(register) = &mut command {
        register.instance.metadata = Metadata::new(pairs).expect("small enough");
    }
    encode_command(&command)
}

#[test]
fn large_registry_takes_snapshots_less_often() {
    const SNAPSHOT_COUNT: u64 = 10;
    const ROUNDS: u64 = 200;
    let mut cluster = Cluster::new(1, SNAPSHOT_COUNT, 0);
    cluster.elect(1);
    let mut taken = Vec::new();
    for round in 0..ROUNDS {
        let term = cluster.at(1).term();
        let commands = (0..SNAPSHOT_COUNT).map(|offset| {
            let sequence = round * SNAPSHOT_COUNT + offset + 1;
            let incarnation = 101;
            (
                ProposalId {
                    incarnation,
                    sequence,
                    term,
                },
                large_command(sequence),
            )
        });
        cluster
            .at(1)
            .propose(commands.collect())
            .expect("should be the leader");
        cluster.settle();
        let at = cluster.at(1).snapshot_index();
        if taken.last() != Some(&at) {
            taken.push(at);
        }
    }
    let bytes = cluster.at(1).snapshot_bytes();
    assert!(bytes > 3 << 20, "{bytes}");
    // The registry grows by a quarter between snapshots.
    let count = taken.len() as u64 - 1;
    assert!(
        (4..ROUNDS / 4).contains(&count),
        "{count} snapshots: {taken:?}"
    );
    let last_gap = ROUNDS * SNAPSHOT_COUNT - taken.last().expect("some");
    assert!(
        last_gap * 4 <= ROUNDS * SNAPSHOT_COUNT + 3 * SNAPSHOT_COUNT,
        "{last_gap}"
    );
}

#[test]
fn periodic_snapshot_is_skipped_without_new_entries() {
    let mut cluster = Cluster::new(1, 10_000, 0);
    cluster.elect(1);
    assert!(cluster.at(1).due_snapshot().is_none());

    for is_due in [true, false] {
        for _ in 0..SNAPSHOT_TICKS {
            cluster.at(1).tick();
        }

        let job = cluster.at(1).due_snapshot();
        assert_eq!(job.is_some(), is_due);
        if let Some(job) = job {
            let compaction = cluster.at(1).compaction(job.metadata(), 1).unwrap();
            cluster.at(1).apply_compaction(compaction.unwrap());
        }
    }
}

#[test]
fn final_snapshot_is_due_while_a_follower_receives_a_snapshot() {
    let mut cluster = Cluster::new(3, 10_000, 0);
    cluster.elect(1);
    cluster.propose_all(1, 1..=3);
    let leader = cluster.at(1);
    leader.ticks_to_snapshot = 0;
    assert!(leader.due_snapshot().is_some());

    // A transfer postpones the periodic snapshot.
    let index = leader.snapshot_index();
    let follower = leader.node.raft.mut_prs().get_mut(3).expect("a member");
    follower.become_snapshot(index);
    assert!(leader.due_snapshot().is_none());

    leader.request_final_snapshot();
    assert!(leader.due_snapshot().is_some());
}
