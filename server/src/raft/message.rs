//! Validates Raft messages from peers, since the `raft` crate panics on unknown enum values,
//! missing entries and gaps.

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use trimtab_registry::replica::ReplicaId;

use super::entry::{COMMAND_BYTES_MAX, ProposalId, decode_command};
use super::membership::{conf_state_violation, contains_member};
use crate::raft::conf_change::ConfChangeEntry;
use crate::raft::storage::recovery::PersistedState;

/// Maximum number of entries per message. Senders already limit messages by size, so this only
/// bounds the memory that a faulty sender can consume.
const ENTRIES_PER_MESSAGE_MAX: usize = 1 << 16;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    #[error(
        "the message is for replica {found} of cluster {found_cluster:016x}, but this is replica \
         {expected} of cluster {expected_cluster:016x}; check the replicas' configured addresses"
    )]
    Misdirected {
        found: ReplicaId,
        found_cluster: u64,
        expected: ReplicaId,
        expected_cluster: u64,
    },
    #[error(
        "the message is for replica {id} with disk ID {found:016x}, but this replica's is \
         {expected:016x}; if its data directory was lost, restart it with an empty one and run \
         `trimtab cluster readmit {id}`"
    )]
    DiskMismatch {
        id: ReplicaId,
        found: u64,
        expected: u64,
    },
    #[error("replica {from} is not a known peer in this cluster")]
    NotAMember { from: ReplicaId },
    #[error(
        "replica {from} has an unexpected disk ID ({disk_id:016x}); if its data directory was \
         lost, restart it with an empty one and run `trimtab cluster readmit {from}`"
    )]
    SenderDiskMismatch { from: ReplicaId, disk_id: u64 },
    #[error("message type {found} is not allowed between replicas")]
    Kind { found: i32 },
    #[error("entry {index} has unsupported type {found}")]
    EntryKind { index: u64, found: i32 },
    #[error("entry {index}: {reason}")]
    Change { index: u64, reason: String },
    #[error("{kind} from replica {from} is malformed: {rule}")]
    Malformed {
        kind: &'static str,
        from: ReplicaId,
        rule: String,
    },
}

/// Decodes and validates a peer's message.
pub fn decode(bytes: Bytes) -> Result<Message, MessageError> {
    let message = Message::decode(bytes).map_err(|error| MessageError::Malformed {
        kind: "a message",
        from: ReplicaId::NONE,
        rule: error.to_string(),
    })?;
    check(&message)?;
    Ok(message)
}

/// Validates a peer's message.
pub fn check(message: &Message) -> Result<(), MessageError> {
    let kind = parse_peer_message_type(message.msg_type)?;
    check_shape(kind, message)?;
    message.entries.iter().try_for_each(check_entry)
}

/// Checks that a stored or received entry is well formed.
fn check_entry(entry: &Entry) -> Result<(), MessageError> {
    let index = entry.index;
    match EntryType::try_from(entry.entry_type) {
        Ok(EntryType::EntryNormal) => Ok(()),
        Ok(EntryType::EntryConfChangeV2) => match ConfChangeEntry::from_bytes(&entry.data) {
            Ok(_) => Ok(()),
            Err(error) => Err(MessageError::Change {
                index,
                reason: error.to_string(),
            }),
        },
        // No release writes the legacy `ConfChange` format, so treat it as an unknown type.
        Ok(EntryType::EntryConfChange) | Err(_) => Err(MessageError::EntryKind {
            index,
            found: entry.entry_type,
        }),
    }
}

/// Validates log entries loaded from disk.
pub fn check_entries(saved: &PersistedState) -> Result<(), MessageError> {
    saved.entries.iter().try_for_each(check_entry)
}

/// Parses a message type, rejecting types that replicas never send to each other. That includes
/// `MsgTransferLeader`, because only the leader itself initiates transfers.
fn parse_peer_message_type(found: i32) -> Result<MessageType, MessageError> {
    match MessageType::try_from(found) {
        Err(_)
        | Ok(
            MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum
            | MessageType::MsgTransferLeader,
        ) => Err(MessageError::Kind { found }),
        Ok(kind) => Ok(kind),
    }
}

fn check_shape(kind: MessageType, message: &Message) -> Result<(), MessageError> {
    let violation = match kind {
        MessageType::MsgPropose => proposal_violation(message),
        MessageType::MsgAppend => append_violation(message),
        MessageType::MsgSnapshot => snapshot_violation(message),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => read_violation(message),
        _ if message.entries.is_empty() => None,
        _ => Some("expected no entries".to_owned()),
    };

    match violation.or_else(|| term_violation(kind, message)) {
        None => Ok(()),
        Some(rule) => Err(MessageError::Malformed {
            kind: kind_name(kind),
            from: ReplicaId(message.from),
            rule,
        }),
    }
}

/// Checks that the term is unset on proposals and read requests, and set on everything else.
fn term_violation(kind: MessageType, message: &Message) -> Option<String> {
    let needs_term = !matches!(kind, MessageType::MsgPropose | MessageType::MsgReadIndex);
    let has_term = message.term != 0;
    (has_term != needs_term).then(|| format!("unexpected term {}", message.term))
}

/// Checks that a proposal's commands can be decoded. An undecodable command would stop every
/// replica if it were committed.
fn proposal_violation(message: &Message) -> Option<String> {
    if !(1..=ENTRIES_PER_MESSAGE_MAX).contains(&message.entries.len()) {
        return Some(format!(
            "invalid batch size ({} commands)",
            message.entries.len()
        ));
    }

    message.entries.iter().find_map(|entry| {
        if entry.entry_type != EntryType::EntryNormal as i32
            || ProposalId::from_bytes(&entry.context).is_none()
        {
            return Some("entries must be commands with proposal IDs".to_owned());
        }
        if entry.data.len() > COMMAND_BYTES_MAX {
            return Some(format!("command too large ({} bytes)", entry.data.len()));
        }
        decode_command(&entry.data)
            .err()
            .map(|error| error.to_string())
    })
}

fn read_violation(message: &Message) -> Option<String> {
    match message.entries.len() {
        1 => None,
        _ => Some("expected exactly one entry containing the read ID".to_owned()),
    }
}

fn append_violation(message: &Message) -> Option<String> {
    if message.entries.len() > ENTRIES_PER_MESSAGE_MAX {
        return Some(format!(
            "too many entries ({}, limit {ENTRIES_PER_MESSAGE_MAX})",
            message.entries.len()
        ));
    }

    let mut previous_index = message.index;
    let mut previous_term = message.log_term;
    for entry in &message.entries {
        if Some(entry.index) != previous_index.checked_add(1) {
            return Some(format!("entry {} follows {}", entry.index, previous_index));
        }
        if entry.term < previous_term || entry.term > message.term {
            return Some(format!(
                "entry {} has term {}, but must be between the previous entry's ({}) and the \
                 message's ({})",
                entry.index, entry.term, previous_term, message.term
            ));
        }
        previous_index = entry.index;
        previous_term = entry.term;
    }
    None
}

fn snapshot_violation(message: &Message) -> Option<String> {
    let Some(metadata) = message.snapshot.as_ref().and_then(|s| s.metadata.as_ref()) else {
        return Some("missing snapshot metadata".to_owned());
    };
    if metadata.index == 0 || metadata.term == 0 || metadata.term > message.term {
        return Some(format!(
            "a snapshot at index {} and term {} is invalid in term {}",
            metadata.index, metadata.term, message.term
        ));
    }

    let Some(members) = metadata.conf_state.as_ref() else {
        return Some("missing membership".to_owned());
    };
    if let Some(violation) = conf_state_violation(members) {
        return Some(format!("invalid membership: {violation}"));
    }
    if !contains_member(members, ReplicaId(message.to)) {
        return Some("the membership does not include the receiver".to_owned());
    }
    None
}

fn kind_name(kind: MessageType) -> &'static str {
    match kind {
        MessageType::MsgPropose => "a proposal",
        MessageType::MsgAppend => "an append",
        MessageType::MsgSnapshot => "a snapshot",
        MessageType::MsgReadIndex => "a read request",
        MessageType::MsgReadIndexResp => "a read response",
        _ => "a message",
    }
}

#[cfg(test)]
mod tests;
