//! The limit of open files (`ulimit -n`). Each connection needs a file.

use std::sync::LazyLock;

/// The number of files that this process may open.
pub(crate) static FILES: LazyLock<usize> = LazyLock::new(|| {
    #[cfg(unix)]
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    let files: Option<u64> = None;
    files.map_or(usize::MAX, |files| files as usize)
});
