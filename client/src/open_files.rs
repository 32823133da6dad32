//! The limit of open files (`ulimit -n`). Each connection needs a file.

use std::io;
use std::sync::LazyLock;

/// The number of files that this process may open.
pub(crate) static FILE_LIMIT: LazyLock<usize> = LazyLock::new(|| {
    #[cfg(unix)]
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    let files: Option<u64> = None;
    files.map_or(usize::MAX, |files| files as usize)
});

/// Whether an error says that this process has no free file.
pub(crate) fn is_exhausted(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::MFILE.raw_os_error())
}
