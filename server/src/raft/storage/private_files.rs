//! Creates files and directories that only this user can read. They have all addresses and metadata
//! of the instances.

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

/// Creates or replaces a file with mode 0600. After a crash it has either the old or the new
/// content, and after this function has returned it has the new one.
pub(crate) fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let temp_name = path.with_extension("new");
    // An interrupted write may have left the temporary file, and `create_file` refuses an existing
    // one.
    match fs::remove_file(&temp_name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let mut file = create_file(&temp_name)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temp_name, path)?;
    path.parent().map_or(Ok(()), sync_directory)
}

/// Makes the names in a directory durable. Without it, a power failure can undo a rename or a
/// removal, although the file itself was synced.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Creates a directory and its parents with mode 0700. An existing one keeps its mode: it may have
/// other files, and the files of the replica are private anyway.
pub(super) fn create_directory(path: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(path)
}

/// Removes the permissions of other users from a file. A copied file may have some.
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
