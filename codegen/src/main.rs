//! Writes the generated files of the tree: `cargo run -p trimtab-codegen`.
//!
//! These files are committed, so that a build of Trimtab needs no protocol compiler.

#![allow(
    clippy::expect_used,
    clippy::print_stdout,
    reason = "it is a tool for contributors, whose only input is this source tree"
)]

mod json;
mod openapi;
mod pages;
mod protos;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The content of each file, by its path from the root of the project.
type Files = BTreeMap<PathBuf, Vec<u8>>;

fn main() {
    for (path, content) in outdated() {
        fs::write(root().join(&path), content).expect("a writable file");
        println!("wrote {}", path.display());
    }
}

/// The generated files that differ from those in the tree.
fn outdated() -> Files {
    let mut files = protos::files();

    let api = openapi::description();
    let texts = [
        ("server/src/api/http/openapi.json", format!("{api:#}\n")),
        ("docs/reference/http.md", pages::http_paths(&api)),
        ("docs/reference/alarms.md", pages::alarms()),
    ];
    files.extend(texts.map(|(path, text)| (path.into(), text.into_bytes())));

    files.retain(|path, content| fs::read(root().join(path)).ok().as_ref() != Some(content));
    files
}

fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().expect("the root of the project")
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect(path)
}

#[cfg(test)]
mod tests {
    #[test]
    fn generated_files_are_current() {
        let outdated: Vec<_> = super::outdated().into_keys().collect();
        assert!(
            outdated.is_empty(),
            "these files are outdated: {outdated:#?}\nto update them: cargo run -p trimtab-codegen"
        );
    }
}
