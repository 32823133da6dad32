//! Fuzzes registry snapshots, which can come from disk, the leader or a backup.

use bytes::Bytes;
use trimtab_registry::snapshot::Snapshot;
use trimtab_registry::state::Registry;

use crate::{Target, golden};

/// Restores a registry, and builds its views.
pub const TARGET: Target = Target {
    name: "snapshot",
    run,
    seeds: golden::snapshots,
};

fn run(input: &[u8]) -> Option<()> {
    let snapshot = Snapshot::decode(Bytes::copy_from_slice(input)).ok()?;
    let registry = Registry::restore(snapshot).ok()?;
    for service in registry.services() {
        let _view = service.view();
    }
    assert_restorable(&registry);
    Some(())
}

/// Asserts that a registry can be restored from its own snapshot.
pub(crate) fn assert_restorable(registry: &Registry) {
    let bytes: Vec<u8> = registry.snapshot().encode().flatten().collect();
    let snapshot = Snapshot::decode(bytes.into()).expect("its own snapshot is valid");
    Registry::restore(snapshot).expect("its own snapshot is consistent");
}
