//! Tests for an append rejection that arrives after the follower has stored the entries.
//!
//! In `raft` 0.7.0, this lowers the follower's next index to its matched index or below. Upstream
//! pull request 557 fixes it but hasn't been released.

use super::*;

fn follower_catches_up(snapshot_count: u64) {
    let mut cluster = Cluster::new(3, snapshot_count, 0);
    cluster.elect(1);
    cluster.propose_all(1, 1..=20);
    cluster.assert_converged();

    // The leader only uses the rejection hint while probing a follower.
    cluster.at(1).report_unreachable(ReplicaId(3));
    let progress = |cluster: &mut Cluster| {
        let progress = cluster.at(1).node.raft.prs().get(3).expect("a follower");
        (progress.matched, progress.next_idx)
    };
    let (matched, _) = progress(&mut cluster);

    let mut rejection = Message {
        from: 3,
        to: 1,
        term: cluster.at(1).term(),
        index: matched,
        reject: true,
        reject_hint: 2,
        ..Message::default()
    };
    rejection.set_msg_type(MessageType::MsgAppendResponse);
    cluster.deliver(rejection);
    let (_, next) = progress(&mut cluster);
    assert!(
        next <= matched,
        "the crate has the fix, so delete this test"
    );

    cluster.propose_all(1, 21..=25);
    cluster.assert_converged();
    assert_eq!(cluster.instances(3), 25);
}

#[test]
fn follower_catches_up_from_the_log() {
    follower_catches_up(1_000);
}

#[test]
fn follower_catches_up_after_the_log_was_compacted() {
    follower_catches_up(5);
}
