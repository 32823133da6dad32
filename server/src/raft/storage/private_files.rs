//! Creates files and directories with owner-only permissions, since they contain instance addresses
//! and metadata.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

/// Creates a file with mode 0600 for reading and writing.
pub(crate) fn create_file(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)
}

/// Atomically and durably creates or replaces a file, with mode 0600.
pub(crate) fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    // Remove any temporary file left by an interrupted write, since `create_file` won't overwrite
    // it.
    match fs::remove_file(&temp_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let mut file = create_file(&temp_path)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temp_path, path)?;
    path.parent().map_or(Ok(()), sync_directory)
}

/// Syncs a directory. Without this, a power failure can undo a rename or deletion even if the file
/// itself was synced.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Creates a directory and its parents with mode 0700. Existing directories keep their mode, since
/// they may be shared and the replica's files are private anyway.
pub(super) fn create_directory(path: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(path)
}

/// Removes group and world permissions, which a file may have gained when it was copied.
pub(super) fn restrict_permissions(file: &File) -> io::Result<()> {
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        let mut permissions = file.metadata()?.permissions();
        if permissions.mode() & 0o077 != 0 {
            permissions.set_mode(0o600);
            file.set_permissions(permissions)?;
        }
    }
    #[cfg(not(unix))]
    let _ = file;
    Ok(())
}
