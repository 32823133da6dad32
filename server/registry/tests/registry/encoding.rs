//! The encoding of commands and snapshots. Replicas of other releases read these bytes from their
//! logs.
//!
//! If a test fails because a field or a command is new, run it with `UPDATE_GOLDEN=1`. After a
//! release, no other change of the bytes is allowed.

use std::path::PathBuf;

use trimtab_registry::command::{Adjustment, Command, ExpireLeases, Expiry, Target};
use trimtab_registry::instance::DeclaredStatus;
use trimtab_registry::revision::Revision;

use crate::properties::reborn;
use crate::snapshot::{encode, full_world};
use crate::world::*;

/// Commands of every kind, with all of their options.
fn commands() -> Vec<Command> {
    let key = |lease| trimtab_registry::instance::LeaseKey {
        service: service("catalog"),
        instance: instance("a"),
        lease: Revision(lease),
    };
    let mut guarded = to("catalog", weights(&[("v1", 9_000), ("v2", 1_000)]));
    guarded.expected = Some(Revision(300));
    guarded.min_ready = Some(5);
    guarded.policy = Some(every_policy());
    let shifts = vec![
        guarded,
        to("cart", switch("v2")),
        to("web", canary("v2", 500)),
        to("api", even("v2")),
        to("mail", Target::Keep),
    ];
    let judged = ExpireLeases {
        term: TERM,
        suspect: vec![key(1)],
        revive: vec![key(2)],
        expire: vec![Expiry {
            key: key(3),
            suspect_since: Revision(70_000),
        }],
        at_ms: 1_700_000_000_000,
    };
    vec![
        register("catalog", "v1", "a"),
        set_status(key(1), DeclaredStatus::Draining),
        deregister(key(1)),
        Command::ExpireLeases(judged),
        shift(shifts, named("deploy-1")),
        rollback("catalog", Undo::Group(None)),
        rollback("catalog", Undo::Group(Some(group("v2")))),
        rollback("catalog", Undo::LastChange),
        rollback("catalog", Undo::Since(Revision(300))),
        teardown("catalog", "v1", forced()),
        adjust("catalog", "a", Adjustment::Drain(None)),
        adjust("catalog", "a", Adjustment::Capacity(Some(capacity(200)))),
        register_alike("catalog", &[spec("v1", "a"), spec("v1", "b")]),
        forget(&["catalog", "cart"]),
        revoke("spiffe://trimtab/service/cart", false),
        Command::SetClusterVersion(1),
    ]
}

#[test]
fn commands_keep_their_bytes() {
    let commands = commands();
    let encoded: Vec<Vec<u8>> = commands.iter().map(Command::encode).collect();
    pinned("commands", &encoded);
    for (command, bytes) in commands.into_iter().zip(&encoded) {
        assert_eq!(Command::decode(bytes), Ok(command));
    }
}

#[test]
fn snapshots_keep_their_bytes() {
    let registry = full_world().registry;
    pinned("snapshot", &[encode(&registry)]);
    assert_eq!(reborn(&registry), registry);
}

#[test]
fn fields_of_a_later_release_are_ignored_and_its_commands_are_refused() {
    // Field 1000 with the value 1.
    let added = [0xc0, 0x3e, 1];
    for command in commands() {
        let mut bytes = command.encode();
        bytes.extend(added);
        assert_eq!(Command::decode(&bytes), Ok(command));
    }
    let refused = Command::decode(&added).unwrap_err().to_string();
    assert!(
        refused.contains("this release of trimtab knows"),
        "{refused}"
    );
}

/// Compares encoded values with the golden file. Writes the file first if `UPDATE_GOLDEN` is set.
fn pinned(name: &str, values: &[Vec<u8>]) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(format!("{name}.hex"));
    let hex: Vec<String> = values.iter().map(|bytes| to_hex(bytes)).collect();
    let hex = hex.join("\n");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &hex).unwrap();
    }
    let golden = std::fs::read_to_string(&path).unwrap();
    assert!(hex == golden, "the encoding of {name} has changed");
}

fn to_hex(bytes: &[u8]) -> String {
    let line = |line: &[u8]| {
        let digits: String = line.iter().map(|byte| format!("{byte:02x}")).collect();
        digits + "\n"
    };
    bytes.chunks(32).map(line).collect()
}
