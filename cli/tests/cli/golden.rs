//! Golden file checks for output that scripts depend on.
//!
//! Values that vary between runs are replaced with placeholders.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

/// Numeric JSON fields that vary between runs.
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

/// String JSON fields that vary between runs.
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

/// Like [`check`], but replaces the JSON fields in [`NUMBERS`] and [`TEXTS`] with placeholders.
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
