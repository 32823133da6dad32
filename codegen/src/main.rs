//! Regenerates the repository's generated files. Run it with `cargo run -p trimtab-codegen`.
//!
//! The inputs are the `.proto` files and `openapi.toml`. The outputs are the Rust bindings, the
//! gRPC reflection descriptors, `openapi.json`, and the alarm and HTTP API reference pages. They're
//! checked in so that building Trimtab doesn't require `protoc`, and a test fails if they're stale.

#![allow(
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a development tool whose only input is this repository"
)]

mod json;
mod openapi;
mod pages;
mod protos;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// File contents, keyed by path relative to the repository root.
type Files = BTreeMap<PathBuf, Vec<u8>>;

fn main() {
    for (path, content) in generate_outdated_files() {
        fs::write(root().join(&path), content).expect("failed to write generated file");
        println!("wrote {}", path.display());
    }
}

/// Generates every file and returns those that differ from the copy on disk.
fn generate_outdated_files() -> Files {
    let mut files = protos::files();

    let api = openapi::generate();
    let texts = [
        ("server/src/api/http/openapi.json", format!("{api:#}\n")),
        ("docs/reference/http.md", pages::render_http_api(&api)),
        ("docs/reference/alarms.md", pages::render_alarms()),
    ];
    files.extend(texts.map(|(path, text)| (path.into(), text.into_bytes())));

    files.retain(|path, content| fs::read(root().join(path)).ok().as_ref() != Some(content));
    files
}

fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package
        .parent()
        .expect("crate should be inside the repository")
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect(path)
}

#[cfg(test)]
mod tests {
    #[test]
    fn generated_files_are_current() {
        let outdated: Vec<_> = super::generate_outdated_files().into_keys().collect();
        assert!(
            outdated.is_empty(),
            "generated files are out of date: {outdated:#?}\nrun `cargo run -p trimtab-codegen`"
        );
    }
}
