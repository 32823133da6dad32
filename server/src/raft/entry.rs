//! Log entry and snapshot encoding. See also [`trimtab_registry::encoding`].

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};
use tracing::{Span, debug_span};
use trimtab_registry::command::Command;
use trimtab_registry::snapshot::Snapshot;
use trimtab_registry::state::Registry;

use super::membership::Membership;

/// Maximum encoded command size. An entry has to fit in a single message within the transport's
/// size limit.
pub const COMMAND_BYTES_MAX: usize = 1 << 20;

/// An error decoding a log entry or snapshot that is corrupt or was written by a newer release.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to decode {what}: {reason}")]
pub struct EntryError {
    pub(super) what: &'static str,
    pub(super) reason: String,
}

/// Identifies the proposal that produced a log entry. Stored in the entry's context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProposalId {
    /// A random number, generated on startup, that identifies the proposing process.
    pub incarnation: u64,
    /// The proposal's sequence number within that process.
    pub sequence: u64,
    /// The term in which the proposal was made. It has no effect in any other term.
    pub term: u64,
}

impl ProposalId {
    /// Creates a span whose fields identify this proposal on every replica.
    pub(super) fn span(self) -> Span {
        debug_span!(
            "proposal",
            id = %format_args!("{:x}-{}", self.incarnation, self.sequence),
            term = self.term,
        )
    }

    /// Encodes the ID as a log entry context.
    pub fn to_bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        let fields = [self.incarnation, self.sequence, self.term];
        for (part, field) in bytes.chunks_mut(8).zip(fields) {
            part.copy_from_slice(&field.to_le_bytes());
        }
        bytes
    }

    /// Decodes a log entry context, returning `None` if it isn't a proposal ID.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (incarnation, rest) = bytes.split_first_chunk()?;
        let (sequence, term) = rest.split_first_chunk()?;
        Some(Self {
            incarnation: u64::from_le_bytes(*incarnation),
            sequence: u64::from_le_bytes(*sequence),
            term: u64::from_le_bytes(term.try_into().ok()?),
        })
    }
}

/// Returns the command in a committed entry. Returns `None` if the entry has no command, or if the
/// command was proposed in a different term than the entry's.
///
/// The terms differ when a delayed proposal reaches a later leader. By then, the proposer may have
/// been told that the proposal failed, so the command must not take effect.
pub fn entry_command(entry: &Entry) -> Result<Option<Command>, EntryError> {
    let is_late = ProposalId::from_bytes(&entry.context).is_some_and(|id| id.term != entry.term);
    let has_command = entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty();
    if has_command && !is_late {
        decode_command(&entry.data).map(Some)
    } else {
        Ok(None)
    }
}

/// The state stored in a snapshot.
#[derive(Debug, Default)]
pub struct State {
    pub membership: Membership,
    pub registry: Registry,
}

/// Encodes a command for a log entry.
pub fn encode_command(command: &Command) -> Bytes {
    command.encode().into()
}

/// Decodes a log entry's command.
pub fn decode_command(bytes: &[u8]) -> Result<Command, EntryError> {
    Command::decode(bytes).map_err(|error| malformed("a command", &error))
}

/// Encodes snapshot data as the length-prefixed membership followed by the registry.
pub fn encode_state(membership: &Membership, registry: &Registry) -> Bytes {
    let mut bytes = Vec::new();
    for part in state_parts(membership, registry) {
        bytes.extend(part);
    }
    bytes.into()
}

/// Like [`encode_state`], but encodes lazily, one part at a time.
pub(super) fn state_parts(
    membership: &Membership,
    registry: &Registry,
) -> impl Iterator<Item = Vec<u8>> {
    let members = membership.encode_length_delimited_to_vec();
    std::iter::once(members).chain(registry.snapshot().encode())
}

/// Decodes snapshot data.
pub fn decode_state(bytes: &Bytes) -> Result<State, EntryError> {
    const WHAT: &str = "a snapshot";
    let mut bytes = bytes.clone();
    let membership = Membership::decode_length_delimited(&mut bytes);
    let snapshot = Snapshot::decode(bytes).map_err(|error| malformed(WHAT, &error))?;
    let registry = Registry::restore(snapshot).map_err(|error| malformed(WHAT, &error))?;
    Ok(State {
        membership: membership.map_err(|error| malformed(WHAT, &error))?,
        registry,
    })
}

pub(super) fn malformed(what: &'static str, error: &impl ToString) -> EntryError {
    let reason = error.to_string();
    EntryError { what, reason }
}

#[cfg(test)]
mod tests {
    use trimtab_registry::cluster_version::SUPPORTED;
    use trimtab_registry::instance::Metadata;
    use trimtab_registry::revision::Position;

    use super::*;
    use crate::raft::testing;

    fn register() -> Command {
        let mut command = testing::register("catalog", "i1");
        if let Command::Register(register) = &mut command {
            let pairs = [("rack".to_owned(), "r7".to_owned())];
            register.instance.metadata = Metadata::new(pairs.into()).expect("small");
        }
        command
    }

    #[test]
    fn command_round_trip() {
        let command = register();
        let bytes = encode_command(&command);
        assert_eq!(decode_command(&bytes), Ok(command));
    }

    #[test]
    fn snapshot_round_trip() {
        let membership = testing::initial_membership(1);
        let mut registry = Registry::new();
        let at = Position { index: 2, term: 1 };
        assert!(registry.apply(at, &register()).outcome.is_ok());
        let bytes = encode_state(&membership, &registry);
        let state = decode_state(&bytes).expect("decodes");
        assert_eq!(state.membership, membership);
        assert_eq!(state.registry, registry);
    }

    #[test]
    fn command_from_a_newer_cluster_version_is_rejected_with_a_hint() {
        let newer = Command::SetClusterVersion(SUPPORTED + 1);
        let bytes = encode_command(&newer);
        let error = decode_command(&bytes).expect_err("is newer").to_string();
        assert!(error.contains("run the same release"), "{error}");
    }

    #[test]
    fn proposal_id_round_trip() {
        let id = ProposalId {
            incarnation: 0xfeed,
            sequence: 7,
            term: 3,
        };
        assert_eq!(ProposalId::from_bytes(&id.to_bytes()), Some(id));
        assert_eq!(ProposalId::from_bytes(&[]), None);
        assert_eq!(ProposalId::from_bytes(&[0; 23]), None);
        assert_eq!(ProposalId::from_bytes(&[0; 25]), None);
    }
}
