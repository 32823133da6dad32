//! For each command type, newer commands that a delayed one would undo.

use super::commands::Action::{self, *};

#[derive(Debug)]
pub(super) struct Row {
    pub(super) setup: &'static [Action],
    pub(super) delayed: Action,
    pub(super) newer: &'static [Action],
    pub(super) has_election: bool,
}

const fn row(setup: &'static [Action], delayed: Action, newer: &'static [Action]) -> Row {
    Row {
        setup,
        delayed,
        newer,
        has_election: false,
    }
}

const V1: Action = Register("v1");
const V2: Action = Register("v2");

pub(super) const ROWS: &[Row] = &[
    row(&[], RegisterStarting, &[RegisterStarting, SetReady(true)]),
    row(&[], V1, &[V1, Deregister, V1]),
    row(&[V1], SetReady(false), &[V2, SetReady(true)]),
    row(&[V1], Deregister, &[V1]),
    row(&[V1], Suspect, &[V1]),
    row(&[V1, V2], Switch("v2"), &[Switch("v1")]),
    row(&[V1, V2, Switch("v2")], Rollback, &[Switch("v2")]),
    row(&[V1, V2], Teardown, &[Switch("v2"), Switch("v1")]),
    row(&[V1, V2], Drain(true), &[Drain(false)]),
    row(&[V1, Deregister], Forget, &[V1, Deregister]),
    row(&[V1, Deregister], Forget, &[Allow(true)]),
    row(&[Revoke(true)], Revoke(false), &[Revoke(true)]),
    row(&[], Revoke(true), &[Revoke(true), Revoke(false)]),
    row(&[V1, V2], StartRollout, &[StartRollout, Rollback]),
    row(&[V1, V2, StartRollout, Pause], Resume, &[Resume, Pause]),
    row(&[V1, V2, StartRollout], Hold, &[Pause, Resume]),
    row(&[V1, V2, StartRollout], Confirm, &[Confirm, Pause]),
    row(&[], Allow(true), &[Allow(false)]),
    row(&[Allow(true)], Allow(false), &[Allow(true)]),
    row(&[Sync(true)], RemoveSource, &[Sync(false), Sync(true)]),
    row(&[], SetVersion(0), &[SetVersion(1)]),
    // A leader proposes a source's changes one at a time, so only its successor can overtake one.
    Row {
        has_election: true,
        ..row(&[], Sync(true), &[Sync(false)])
    },
];
