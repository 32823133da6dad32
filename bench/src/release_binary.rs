//! Locates release builds of the workspace's binaries.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::error::{Error, Result};

/// Returns the path to the release build of `program`, building it first when running under Cargo.
///
/// The binary and its package must have the same name.
pub(crate) fn find(program: &str) -> Result<PathBuf> {
    let executable = std::env::current_exe().map_err(Error::io("locate this executable"))?;
    let target = executable.parent().and_then(Path::parent);
    let target =
        target.ok_or_else(|| Error::Other("failed to find the target directory".to_owned()))?;

    let build = format!("cargo build --release -p {program}");
    if let Some(cargo) = std::env::var_os("CARGO") {
        let status = Command::new(cargo)
            .args(["build", "--release", "--locked"])
            .args(["--package", program])
            .args(["--target-dir".as_ref(), target.as_os_str()])
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .status();
        let status = status.map_err(Error::io(format!("run `{build}`")))?;
        if !status.success() {
            return Err(Error::Other(format!("`{build}` failed: {status}")));
        }
    }

    let binary = target.join("release").join(program);
    if binary.exists() {
        Ok(binary)
    } else {
        Err(Error::Other(format!(
            "{} not found; run `{build}`",
            binary.display()
        )))
    }
}
