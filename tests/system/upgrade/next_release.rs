//! Builds the next release of Trimtab: this source tree with one more field and one more command.
//!
//! - `Change` gets a `ticket`, which the history stores. A shift has one if its reason is
//!   `ticket NAME`.
//! - `Command::ForceShift` is a shift that no safety check refuses. A shift with the reason `force`
//!   becomes one.
//! - The capacity guard tolerates 10% less capacity. This deliberately lacks a version gate.
//!
//! The copy uses the target directory of this workspace. Only the changed packages have another
//! version, so cargo compiles only these.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

/// The name of the new binary. It is in the same directory as `trimtab`.
const BINARY: &str = "trimtab-next";

/// The version of the changed packages.
pub(crate) const VERSION: &str = "99.0.0";

/// The changes of the source: the file, the current text, and the new text.
const CHANGES: &[(&str, &str, &str)] = &[
    // The version of the cluster.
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
    // The command.
    (
        "server/registry/src/model/command.rs",
        "    SetClusterVersion(u32),
",
        "    SetClusterVersion(u32),
    /// A shift that no safety check refuses.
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
    // The field, in the command.
    (
        "server/registry/src/model/command.rs",
        "    pub retry: bool,
",
        "    pub retry: bool,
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
    // The field, in the history.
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
        "    12 restored: Option<u64> = [uint64, optional],
",
        "    12 restored: Option<u64> = [uint64, optional],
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
    // The guard.
    (
        "server/registry/src/guards/capacity.rs",
        "(tally.ready_capacity < needed)",
        "(tally.ready_capacity < needed * 9 / 10)",
    ),
    // The program.
    ("cli/Cargo.toml", "default-run = \"trimtab\"\n", ""),
    (
        "cli/Cargo.toml",
        "[[bin]]
name = \"trimtab\"",
        "[[bin]]
name = \"trimtab-next\"",
    ),
];

/// The packages that are compiled again.
const PACKAGES: &[(&str, &str)] = &[
    ("trimtab-registry", "server/registry/Cargo.toml"),
    ("trimtab-server", "server/Cargo.toml"),
    ("trimtab", "cli/Cargo.toml"),
];

/// The path and the content of an empty test. Cargo enables the features of dev-dependencies only
/// if it builds a test. Without these features, it would compile most dependencies again.
const EMPTY_TEST: (&str, &str) = ("proto/tests/empty.rs", "//! Empty.\n");

/// Builds the next release, and returns the path of the binary.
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
        "the next release does not compile. Correct the changes in next_release.rs:\n{output}"
    );
    directory.join(BINARY)
}

/// Copies the source tree. Files and directories keep their modification times, because cargo uses
/// these to decide what to compile.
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
        "{} has no {old:?} any more. Correct the changes in next_release.rs",
        path.display()
    );
    write(path, &text.replace(old, new), changed.max(modified(path)));
}

/// Writes a file, and sets its modification time to `at`. With the current time, each test run
/// would compile it again.
fn write(path: &Path, text: &str, at: SystemTime) {
    fs::write(path, text).expect("written");
    let file = File::options().append(true).open(path).expect("opened");
    file.set_modified(at).expect("its time is set");
}

fn modified(path: &Path) -> SystemTime {
    let metadata = fs::metadata(path).expect("an existing file");
    metadata.modified().expect("a modification time")
}
