//! Golden files: the output that scripts depend on. Placeholders replace values that differ between
//! runs.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

/// JSON fields whose numbers differ between runs.
const NUMBERS: &[&str] = &[
    "revision",
    "route_revision",
    "restored_revision",
    "lease",
    "term",
    "commit_index",
    "applied_index",
    "snapshot_index",
    "uptime_ms",
    "window_ms",
    "elapsed_ms",
    "propagation_ms",
    "callers",
    "connections",
    "connections_max",
    "confirmed",
    "index",
    "bytes",
    "unconfirmed_entries",
    "lag",
    "data_bytes",
    "disk_free_bytes",
    "snapshot_bytes",
];

/// JSON fields whose strings differ between runs.
const TEXTS: &[&str] = &[
    "at",
    "actor",
    "request_id",
    "address",
    "version",
    "path",
    "data_dir",
    "cluster_id",
    "saved_at",
];

/// Compares `actual` with a golden file. If `TRIMTAB_BLESS` is set, writes the file instead.
pub(crate) fn check(name: &str, actual: &str) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/cli/golden")
        .join(name);
    if std::env::var_os("TRIMTAB_BLESS").is_some() {
        fs::write(&path, actual).unwrap();
        return;
    }
    let expected = fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("{}: {error}; set TRIMTAB_BLESS=1", path.display()));
    assert_eq!(
        actual,
        expected,
        "{} differs; if the change is intended, update it with TRIMTAB_BLESS=1",
        path.display()
    );
}

/// As [`check`], for JSON. Placeholders replace the fields in [`NUMBERS`] and [`TEXTS`].
pub(crate) fn check_json(name: &str, actual: &Value) {
    let mut actual = actual.clone();
    normalize(&mut actual);
    check(name, &format!("{actual:#}\n"));
}

fn normalize(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                let name = name.as_str();
                let differs = match field {
                    Value::Number(_) => NUMBERS.contains(&name),
                    Value::String(_) => TEXTS.contains(&name),
                    _ => false,
                };
                if differs {
                    *field = format!("<{name}>").into();
                } else {
                    normalize(field);
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(normalize),
        _ => {}
    }
}
