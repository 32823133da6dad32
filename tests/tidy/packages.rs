//! Checks dependency versions, features and minimum supported Rust versions.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use serde_json::Value;

use super::root;

/// Cargo prefers versions compatible with `rust-version`, but falls back to an incompatible one if
/// it has to. That would only fail on an older toolchain.
#[test]
fn no_dependency_needs_a_newer_rust_than_the_workspace() {
    let about = cargo(&["--version", "--verbose"]);
    let host = about.lines().find_map(|line| line.strip_prefix("host: "));
    // Only the host platform's packages have been downloaded.
    let platform = format!("--filter-platform={}", host.expect("a host"));
    let metadata = cargo(&["metadata", "--format-version=1", "--frozen", &platform]);
    let metadata: Value = serde_json::from_str(&metadata).expect("JSON");
    let packages = metadata["packages"].as_array().expect("packages");

    let ours = env!("CARGO_PKG_RUST_VERSION");
    let needs = packages.iter().filter_map(|package| {
        let needed = package["rust_version"].as_str()?;
        Some((package["id"].as_str()?, needed))
    });
    let needs: Vec<(&str, &str)> = needs.collect();
    assert!(needs.len() > 100, "{needs:?}");
    let newer = needs
        .iter()
        .filter(|(_, needed)| numbers(needed) > numbers(ours));
    let newer: Vec<_> = newer.collect();
    assert!(
        newer.is_empty(),
        "incompatible with Rust {ours}: {newer:#?}"
    );

    let readme = fs::read_to_string(root().join("README.md")).expect("readable");
    let named = format!("Rust {ours}");
    assert!(readme.contains(&named), "README.md must mention {named}");
}

/// CI only builds the locked versions, so a published crate mustn't claim to support older ones.
#[test]
fn published_crates_require_the_versions_that_are_tested() {
    let metadata = cargo(&["metadata", "--format-version=1", "--frozen", "--no-deps"]);
    let metadata: Value = serde_json::from_str(&metadata).expect("JSON");
    let lock = fs::read_to_string(root().join("Cargo.lock")).expect("readable");

    let packages = metadata["packages"].as_array().expect("packages");
    let dependencies: Vec<&Value> = packages
        .iter()
        .filter(|package| package["publish"].is_null())
        .flat_map(|package| package["dependencies"].as_array().expect("dependencies"))
        .filter(|dependency| dependency["kind"] != "dev")
        .collect();
    assert!(dependencies.len() > 20);

    for dependency in dependencies {
        let name = &dependency["name"];
        let requirement = dependency["req"].as_str().expect("a requirement");
        let [major, minor, patch] = numbers(requirement.trim_start_matches(['^', '=']));

        let entry = format!("name = {name}\nversion = \"{major}.{minor}.{patch}\"");
        assert!(
            lock.contains(&entry),
            "raise {name} {requirement} to its locked version"
        );
    }
}

/// If tests enabled extra features, `cargo test` would rebuild those packages and their dependents.
#[test]
fn cargo_test_reuses_cargo_run_artifacts() {
    let packages = |edges: &str| -> BTreeSet<String> {
        let tree = cargo(&[
            "tree",
            "--frozen",
            "--prefix=none",
            "--format={p} {f}",
            edges,
        ]);
        tree.lines().map(|line| line.replace(" (*)", "")).collect()
    };
    let (of_run, of_test) = (
        packages("--edges=no-dev"),
        packages("--edges=normal,build,dev"),
    );
    assert!(of_run.len() > 100, "{of_run:?}");
    let twice: Vec<_> = of_run.difference(&of_test).collect();
    assert!(
        twice.is_empty(),
        "add these packages' test-only features to tests/Cargo.toml: {twice:#?}"
    );
}

/// rustls panics if two crypto providers are enabled and neither is installed as the default, so
/// the client must only enable the one that the user chose.
#[test]
fn client_features_enable_only_their_own_dependencies() {
    let optional = ["aws-lc-rs", "axum", "reqwest", "ring", "rustls"];
    for (features, expected) in [
        ("", &[][..]),
        ("axum,reqwest", &["axum", "reqwest"]),
        ("tls-ring,reqwest", &["reqwest", "ring", "rustls"]),
        ("tls-aws-lc", &["aws-lc-rs", "rustls"]),
    ] {
        let tree = cargo(&[
            "tree",
            "--locked",
            "--package=trimtab-client",
            "--edges=normal",
            "--prefix=none",
            "--features",
            features,
        ]);
        let packages: BTreeSet<&str> = tree
            .lines()
            .filter_map(|line| line.split(' ').next())
            .collect();
        let found: Vec<&str> = optional
            .into_iter()
            .filter(|name| packages.contains(name))
            .collect();
        assert_eq!(found, expected, "with the features {features:?}");
    }
}

fn cargo(arguments: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO"));
    let output = command.args(arguments).current_dir(root()).output();
    let output = output.expect("cargo starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo {arguments:?}: {errors}");
    String::from_utf8(output.stdout).expect("text")
}

/// Parses a version into major, minor and patch numbers, treating 1.90 as 1.90.0.
fn numbers(version: &str) -> [u32; 3] {
    let mut parts = version.split('.');
    [(); 3].map(|()| parts.next().unwrap_or("0").parse().expect("a number"))
}
