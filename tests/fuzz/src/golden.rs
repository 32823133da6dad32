//! Valid inputs taken from the registry's golden files.

use std::sync::LazyLock;

use trimtab_registry::snapshot::Snapshot;
use trimtab_registry::state::Registry;

/// The registry restored from the golden snapshot.
pub(crate) static REGISTRY: LazyLock<Registry> = LazyLock::new(|| {
    let snapshot = Snapshot::decode(snapshots().remove(0).into()).expect("a snapshot");
    Registry::restore(snapshot).expect("a registry")
});

pub(crate) fn commands() -> Vec<Vec<u8>> {
    values(include_str!(
        "../../../server/registry/tests/golden/commands.hex"
    ))
}

pub(crate) fn snapshots() -> Vec<Vec<u8>> {
    values(include_str!(
        "../../../server/registry/tests/golden/snapshot.hex"
    ))
}

/// Decodes hex values separated by blank lines.
fn values(file: &str) -> Vec<Vec<u8>> {
    let decode = |value: &str| {
        let digits = value.replace('\n', "");
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal");
        (0..digits.len()).step_by(2).map(byte).collect()
    };
    file.split("\n\n").map(decode).collect()
}
