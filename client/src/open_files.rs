//! The file descriptor limit (`ulimit -n`), which bounds the number of connections.

use std::io;
use std::sync::LazyLock;

/// This process's soft limit on open file descriptors.
pub(crate) static FILE_LIMIT: LazyLock<usize> = LazyLock::new(|| {
    #[cfg(unix)]
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    let files: Option<u64> = None;
    files.map_or(usize::MAX, |files| files as usize)
});

/// Returns `true` if `error` means that the process has run out of file descriptors.
pub(crate) fn is_exhausted(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::MFILE.raw_os_error())
}
