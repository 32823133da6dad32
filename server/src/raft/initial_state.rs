//! The initial state written to an empty data directory.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::eraftpb::{ConfState, HardState, Snapshot};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;

use super::entry::encode_state;
use super::membership::{Contact, Membership};
use crate::raft::storage::records::LogPosition;
use crate::raft::storage::recovery::PersistedState;

/// Returns the initial state for a new cluster.
///
/// This is a snapshot at index 1 and term 1, with an empty registry and every initial member as a
/// voter. All members compute the same snapshot, so their logs match from the start.
pub fn bootstrap_state(initial_members: &BTreeMap<ReplicaId, Contact>) -> PersistedState {
    let mut registry = Registry::new();
    registry.skip(Position { index: 1, term: 1 });
    bootstrap_state_with(initial_members, &registry, 0)
}

/// Like [`bootstrap_state`], but starts from an existing `registry` and its log position.
/// `restored_from` is the ID of the cluster that the registry was saved from.
pub fn bootstrap_state_with(
    initial_members: &BTreeMap<ReplicaId, Contact>,
    registry: &Registry,
    restored_from: u64,
) -> PersistedState {
    let at = registry.applied();
    let membership = Membership::new(initial_members, restored_from);
    let data = encode_state(&membership, registry);
    let voters = ConfState {
        voters: initial_members.keys().map(|id| id.0).collect(),
        ..ConfState::default()
    };
    PersistedState {
        hard_state: HardState {
            term: at.term,
            commit: at.index,
            ..HardState::default()
        },
        snapshot: build_snapshot(at, voters, data),
        base: LogPosition {
            index: at.index,
            term: at.term,
        },
        entries: Vec::new(),
    }
}

/// Returns the initial state for a replica joining a running cluster. It has no data or voters
/// until the leader sends a snapshot.
pub fn join_state() -> PersistedState {
    PersistedState {
        hard_state: HardState::default(),
        snapshot: Snapshot::default(),
        base: LogPosition { index: 0, term: 0 },
        entries: Vec::new(),
    }
}

/// Builds a snapshot covering the log up to `at`.
fn build_snapshot(at: Position, members: ConfState, data: Bytes) -> Snapshot {
    let mut snapshot = Snapshot {
        data,
        ..Snapshot::default()
    };
    let metadata = snapshot.mut_metadata();
    metadata.index = at.index;
    metadata.term = at.term;
    metadata.set_conf_state(members);
    snapshot
}
