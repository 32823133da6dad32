//! Finds the release builds of programs in this workspace.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::error::{Error, Result};

/// Returns the path of the release build of `program`, which is also the name of its package.
/// Builds it first if cargo started this process.
pub(crate) fn find(program: &str) -> Result<PathBuf> {
    let own = std::env::current_exe().map_err(Error::io("finding this program"))?;
    let target = own.parent().and_then(Path::parent);
    let target = target.ok_or_else(|| Error::Other("this program has no folder".to_owned()))?;
    let build = format!("cargo build --release -p {program}");
    if let Some(cargo) = std::env::var_os("CARGO") {
        let status = Command::new(cargo)
            .args(["build", "--release", "--locked"])
            .args(["--package", program])
            .args(["--target-dir".as_ref(), target.as_os_str()])
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .status();
        let status = status.map_err(Error::io(&build))?;
        if !status.success() {
            return Err(Error::Other(format!("{build}: {status}")));
        }
    }
    let binary = target.join("release").join(program);
    if binary.exists() {
        Ok(binary)
    } else {
        Err(Error::Other(format!(
            "there is no {}; run `{build}`",
            binary.display()
        )))
    }
}
