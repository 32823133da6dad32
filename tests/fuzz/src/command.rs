//! Fuzzes log commands. A command that panics would put every replica in a crash loop.

use trimtab_registry::command::Command;
use trimtab_registry::revision::Position;

use crate::{Target, golden, snapshot};

/// Decodes a command, and applies it to a registry.
pub const TARGET: Target = Target {
    name: "command",
    run,
    seeds: golden::commands,
};

fn run(input: &[u8]) -> Option<()> {
    let command = Command::decode(input).ok()?;
    assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));

    let mut registry = golden::REGISTRY.clone();
    let next = Position {
        index: registry.applied().index + 1,
        ..registry.applied()
    };
    let _outcome = registry.apply(next, &command);
    snapshot::assert_restorable(&registry);
    Some(())
}
