//! Builds a simulated next release by patching a copy of the source tree:
//!
//! - `Change` gains a `ticket` field, which is stored in the history. A shift sets it by giving
//!   `ticket NAME` as its reason.
//! - `Command::ForceShift` is a new command that bypasses guards. It's used for any shift whose
//!   reason is `force`.
//! - The capacity guard tolerates 10% less capacity, deliberately without a version gate.
//!
//! The copy shares this workspace's target directory. Only the patched packages get a new version,
//! so Cargo can reuse the existing build of their dependencies.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

/// Name of the new binary, which is built alongside `trimtab`.
const BINARY: &str = "trimtab-next";

/// Version given to the patched packages.
pub(crate) const VERSION: &str = "99.0.0";

/// Source patches, as (file, old text, new text).
const CHANGES: &[(&str, &str, &str)] = &[
    // Bump the cluster version.
    (
        "server/registry/src/model/state/cluster_version.rs",
        "SUPPORTED: u32 = 1;",
        "SUPPORTED: u32 = 2;",
    ),
    (
        "server/registry/src/model/state/cluster_version.rs",
        "    pub fn cluster_version(&self) -> u32 {
        FIRST
",
        "    pub fn cluster_version(&self) -> u32 {
        match self {
            Self::ForceShift(_) => 2,
            Self::Shift(request) if !request.change.ticket.is_empty() => 2,
            _ => FIRST,
        }
",
    ),
    // Add the command.
    (
        "server/registry/src/model/command.rs",
        "    SetClusterVersion(u32),
",
        "    SetClusterVersion(u32),
    /// A shift that bypasses guards.
    ForceShift(Shift),
",
    ),
    (
        "server/registry/src/model/command.rs",
        "            Self::Shift(request) =>",
        "            Self::Shift(request) | Self::ForceShift(request) =>",
    ),
    (
        "server/registry/src/encoding/commands.rs",
        "    12 Revoke: Wire<Revoke> = [message],
",
        "    12 Revoke: Wire<Revoke> = [message],
    99 ForceShift: Wire<Shift> = [message],
",
    ),
    (
        "server/registry/src/apply.rs",
        "            Command::SetClusterVersion(version) =>",
        "            Command::ForceShift(request) => {
                let mut request = request.clone();
                request.change.force = true;
                self.shift(at, &request)
            }
            Command::SetClusterVersion(version) =>",
    ),
    (
        "server/registry/src/apply/dry_run.rs",
        "            Command::Shift(request) =>",
        "            Command::Shift(request) | Command::ForceShift(request) =>",
    ),
    (
        "server/src/operations/changes.rs",
        "Command::Shift(command), dry_run",
        "match command.change.reason.as_str() {
            \"force\" => Command::ForceShift(command),
            _ => Command::Shift(command),
        },
        dry_run",
    ),
    // Add the field to `Change`.
    (
        "server/registry/src/model/command.rs",
        "    pub redeploy: bool,
",
        "    pub redeploy: bool,
    /// The ticket that asks for the change.
    pub ticket: String,
",
    ),
    (
        "server/registry/src/encoding/commands.rs",
        "message!(Change {
",
        "message!(Change {
    99 ticket: String = [string],
",
    ),
    (
        "server/src/convert/route.rs",
        "        started: revision(options.started_at_revision),
",
        "        started: revision(options.started_at_revision),
        ticket: options.reason.strip_prefix(\"ticket \").unwrap_or_default().to_owned(),
",
    ),
    // Store the field in the history.
    (
        "server/registry/src/model/history.rs",
        "    pub request_id: RequestId,
",
        "    pub request_id: RequestId,
    /// The ticket that asked for the change.
    pub ticket: String,
",
    ),
    (
        "server/registry/src/encoding/state.rs",
        "    11 restored: Option<u64> = [uint64, optional],
",
        "    11 restored: Option<u64> = [uint64, optional],
    13 ticket: String = [string],
",
    ),
    (
        "server/registry/src/model/service.rs",
        "            request_id: change.request_id.clone(),
",
        "            request_id: change.request_id.clone(),
            ticket: change.ticket.clone(),
",
    ),
    (
        "server/src/convert/route.rs",
        "change.subject.clone().unwrap_or_default()",
        "change.subject.clone().unwrap_or_else(|| change.ticket.clone())",
    ),
    // Relax the capacity guard.
    (
        "server/registry/src/guards/capacity.rs",
        "(tally.ready_capacity < needed)",
        "(tally.ready_capacity < needed * 9 / 10)",
    ),
    // Rename the binary.
    ("cli/Cargo.toml", "default-run = \"trimtab\"\n", ""),
    (
        "cli/Cargo.toml",
        "[[bin]]
name = \"trimtab\"",
        "[[bin]]
name = \"trimtab-next\"",
    ),
];

/// The packages to rebuild, with their manifests.
const PACKAGES: &[(&str, &str)] = &[
    ("trimtab-registry", "server/registry/Cargo.toml"),
    ("trimtab-server", "server/Cargo.toml"),
    ("trimtab", "cli/Cargo.toml"),
];

/// Path and contents of a dummy test. Cargo only enables dev-dependency features when building a
/// test, and a different feature set would force most dependencies to be recompiled.
const EMPTY_TEST: (&str, &str) = ("proto/tests/empty.rs", "//! Empty.\n");

/// Builds the next release and returns the path to its binary.
pub(crate) fn build() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = root.parent().expect("the workspace");
    let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join("next-release");
    copy_sources(root, &copy);
    let changed = modified(&root.join("tests/system/upgrade/next_release.rs"));
    for (file, old, new) in CHANGES {
        replace(&copy.join(file), old, new, changed);
    }
    for (package, manifest) in PACKAGES {
        let version = format!("\nversion = \"{VERSION}\"\n");
        replace(
            &copy.join(manifest),
            "\nversion.workspace = true\n",
            &version,
            changed,
        );
        let name = format!("name = \"{package}\"");
        let locked = format!("{name}\nversion = \"{}\"\n", env!("CARGO_PKG_VERSION"));
        replace(
            &copy.join("Cargo.lock"),
            &locked,
            &(name + &version),
            changed,
        );
    }
    let (test, content) = EMPTY_TEST;
    let test = copy.join(test);
    fs::create_dir_all(test.parent().expect("a directory")).expect("created");
    write(&test, content, changed);

    let directory = Path::new(env!("CARGO_BIN_EXE_trimtab"));
    let directory = directory.parent().expect("the directory of a profile");
    let profile = directory.file_name().expect("a name").to_string_lossy();
    let profile = match &*profile {
        "debug" => "dev",
        other => other,
    };
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let built = Command::new(cargo)
        .args(["build", "--workspace", "--offline", "--locked"])
        .args(["--bin", BINARY, "--test", "empty", "--profile", profile])
        .arg("--target-dir")
        .arg(directory.parent().expect("the target directory"))
        .current_dir(&copy)
        .output()
        .expect("cargo runs");
    let output = String::from_utf8_lossy(&built.stderr);
    assert!(
        built.status.success(),
        "failed to build the next release; update the patches in next_release.rs:\n{output}"
    );
    directory.join(BINARY)
}

/// Copies the source tree, preserving modification times to avoid unnecessary rebuilds.
fn copy_sources(root: &Path, copy: &Path) {
    let _absent = fs::remove_dir_all(copy);
    fs::create_dir_all(copy).expect("created");
    let entries = fs::read_dir(root).expect("readable");
    let names = entries.map(|entry| entry.expect("readable").file_name());
    let sources = names.filter(|name| name != "target" && !name.to_string_lossy().starts_with('.'));
    let mut cp = Command::new("cp");
    cp.arg("-pR").args(sources).arg(copy).current_dir(root);
    assert!(cp.status().expect("cp runs").success());
}

fn replace(path: &Path, old: &str, new: &str, changed: SystemTime) {
    let text = fs::read_to_string(path).expect("readable");
    assert!(
        text.contains(old),
        "{} no longer contains {old:?}; update the patches in next_release.rs",
        path.display()
    );
    write(path, &text.replace(old, new), changed.max(modified(path)));
}

/// Writes a file with `at` as its modification time, so that Cargo doesn't rebuild it on every run.
fn write(path: &Path, text: &str, at: SystemTime) {
    fs::write(path, text).expect("written");
    let file = File::options().append(true).open(path).expect("opened");
    file.set_modified(at).expect("its time is set");
}

fn modified(path: &Path) -> SystemTime {
    let metadata = fs::metadata(path).expect("an existing file");
    metadata.modified().expect("a modification time")
}
