//! Tests for message validation and on-disk encoding stability.

use raft::eraftpb::{ConfState, HardState, Snapshot, SnapshotMetadata};

use super::*;
use crate::raft::entry::encode_command;
use crate::raft::testing::register;

fn append() -> Message {
    Message {
        msg_type: 3,
        to: 1,
        from: 2,
        term: 5,
        log_term: 4,
        index: 9,
        entries: vec![entry(10, 4), entry(11, 5)],
        commit: 9,
        commit_term: 4,
        request_snapshot: 1,
        reject: true,
        reject_hint: 3,
        context: Bytes::from_static(b"context"),
        priority: -1,
        ..Message::default()
    }
}

fn entry(index: u64, term: u64) -> Entry {
    Entry {
        entry_type: 0,
        term,
        index,
        data: Bytes::from_static(b"data"),
        context: Bytes::from_static(b"id"),
    }
}

fn snapshot() -> Message {
    Message {
        msg_type: 7,
        to: 1,
        from: 2,
        term: 5,
        snapshot: Some(Box::new(Snapshot {
            data: Bytes::from_static(b"state"),
            metadata: Some(SnapshotMetadata {
                index: 8,
                term: 5,
                conf_state: Some(voters(&[1, 2, 3])),
                log_hash: 0,
            }),
        })),
        ..Message::default()
    }
}

fn voters(ids: &[u64]) -> ConfState {
    ConfState {
        voters: ids.to_vec(),
        ..ConfState::default()
    }
}

fn snapshot_naming(members: ConfState) -> Message {
    let mut message = snapshot();
    if let Some(metadata) = message.snapshot.as_mut().and_then(|s| s.metadata.as_mut()) {
        metadata.conf_state = Some(members);
    }
    message
}

fn rule(message: Message) -> String {
    match check(&message) {
        Err(MessageError::Malformed { rule, .. }) => rule,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_message_types_sent_between_replicas_are_accepted() {
    let accepted: Vec<i32> = (0..30)
        .filter(|kind| parse_peer_message_type(*kind).is_ok())
        .collect();
    assert_eq!(accepted, [2, 3, 4, 5, 6, 7, 8, 9, 14, 15, 16, 17, 18]);
    for found in [0, 1, 13, 19, i32::MAX] {
        let message = Message {
            msg_type: found,
            ..append()
        };
        assert_eq!(check(&message), Err(MessageError::Kind { found }));
    }
}

#[test]
fn unknown_entry_type_is_rejected() {
    let mut message = append();
    message.entries[1].entry_type = 3;
    let expected = MessageError::EntryKind {
        index: 11,
        found: 3,
    };
    assert_eq!(check(&message), Err(expected));
}

#[test]
fn gaps_and_impossible_terms_are_rejected() {
    let mut gap = append();
    gap.entries.remove(0);
    assert!(rule(gap).contains("entry 11 follows 9"));

    let mut overflow = append();
    overflow.index = u64::MAX;
    assert!(rule(overflow).contains("follows"));

    let mut backwards = append();
    backwards.entries[1].term = 3;
    assert!(rule(backwards).contains("term 3"));

    let mut from_the_future = append();
    from_the_future.entries[1].term = 6;
    assert!(rule(from_the_future).contains("term 6"));

    let mut timeless = append();
    timeless.entries.clear();
    timeless.term = 0;
    assert!(rule(timeless).contains("term 0"));
}

#[test]
fn proposal_that_no_replica_could_apply_is_rejected() {
    let command = encode_command(&register("catalog", "i1"));
    let id = ProposalId {
        incarnation: 1,
        sequence: 1,
        term: 5,
    };
    let proposal = |entry_type, data: &Bytes, context: &[u8]| Message {
        msg_type: 2,
        to: 1,
        from: 2,
        entries: vec![Entry {
            entry_type,
            data: data.clone(),
            context: Bytes::copy_from_slice(context),
            ..Entry::default()
        }],
        ..Message::default()
    };
    assert!(check(&proposal(0, &command, &id.to_bytes())).is_ok());
    assert!(rule(proposal(0, &command, b"")).contains("IDs"));
    assert!(rule(proposal(2, &command, &id.to_bytes())).contains("IDs"));
    let unreadable = Bytes::from_static(b"\xffnewer");
    assert!(rule(proposal(0, &unreadable, &id.to_bytes())).contains("a command"));
    let large = vec![0; COMMAND_BYTES_MAX + 1].into();
    assert!(rule(proposal(0, &large, &id.to_bytes())).contains("bytes"));
    let mut empty = proposal(0, &command, &id.to_bytes());
    empty.entries.clear();
    assert!(rule(empty).contains("0 commands"));
}

#[test]
fn read_message_without_exactly_one_entry_is_rejected() {
    for msg_type in [15, 16] {
        let message = Message {
            msg_type,
            ..append()
        };
        assert!(rule(message).contains("one entry"));
    }
}

#[test]
fn snapshot_without_receiver_or_with_invalid_roles_is_rejected() {
    let mut none = snapshot();
    none.snapshot = None;
    assert!(rule(none).contains("metadata"));
    assert!(rule(snapshot_naming(voters(&[]))).contains("at least one"));
    assert!(rule(snapshot_naming(voters(&[2, 3]))).contains("receiver"));
    assert!(rule(snapshot_naming(voters(&[1, 2, 2]))).contains("once"));
    assert!(rule(snapshot_naming(voters(&[1, 0]))).contains("nonzero"));
    let mut twice = voters(&[1, 2]);
    twice.learners = vec![2];
    assert!(rule(snapshot_naming(twice)).contains("cannot be both a voter and a learner"));
    let mut learner = voters(&[2, 3]);
    learner.learners = vec![1];
    assert!(check(&snapshot_naming(learner)).is_ok());
    let mut leaving = voters(&[2, 3]);
    leaving.voters_outgoing = vec![1, 2, 3];
    leaving.auto_leave = true;
    assert!(check(&snapshot_naming(leaving)).is_ok());
}

#[test]
fn membership_change_that_raft_cannot_read_is_rejected() {
    let with = |data: &'static [u8]| {
        let mut message = append();
        message.entries[1].entry_type = 2;
        message.entries[1].data = Bytes::from_static(data);
        check(&message)
    };
    // Raft leaves a joint configuration with an empty entry.
    assert!(with(b"").is_ok());
    assert!(matches!(
        with(b"\xff\xff"),
        Err(MessageError::Change { index: 11, .. })
    ));
    // A step with an unknown change type, for replica 3.
    assert!(matches!(
        with(b"\x12\x04\x08\x07\x10\x03"),
        Err(MessageError::Change { index: 11, .. })
    ));
    let mut older = append();
    older.entries[0].entry_type = 1;
    assert!(matches!(
        check(&older),
        Err(MessageError::EntryKind { found: 1, .. })
    ));
}

fn hex(message: &impl prost::Message) -> String {
    let bytes = message.encode_to_vec();
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn stored_encoding_of_raft_values_does_not_change() {
    let mut entry = Entry::default();
    entry.set_entry_type(EntryType::EntryConfChangeV2);
    entry.term = 5;
    entry.index = 300;
    entry.data = Bytes::from_static(b"\x12\x02\x10\x03");
    entry.context = Bytes::from_static(b"id");
    assert_eq!(hex(&entry), "0802100518ac0222041202100332026964");
    assert_eq!(check_entry(&entry), Ok(()));

    let hard_state = HardState {
        term: 5,
        vote: 2,
        commit: 300,
    };
    assert_eq!(hex(&hard_state), "0805100218ac02");

    let metadata = SnapshotMetadata {
        conf_state: Some(voters(&[1, 2, 300])),
        index: 8,
        term: 5,
        log_hash: 0,
    };
    assert_eq!(hex(&metadata), "0a070801080208ac0210081805");
}
