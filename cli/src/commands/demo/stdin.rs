//! Lets a parent process control a demo server or caller through stdin.

use tokio::sync::mpsc;

use crate::signals::stdin_lines;

/// Lines read from stdin, if it's a pipe.
///
/// Other kinds of stdin are ignored. Reading from a terminal would suspend a background job, and
/// the immediate EOF from `/dev/null` would trigger a shutdown.
#[derive(Debug)]
pub(super) struct PipedLines(Option<mpsc::Receiver<String>>);

impl PipedLines {
    pub(super) fn from_stdin() -> Self {
        Self(is_pipe().then(stdin_lines))
    }

    /// Returns the next line, or `None` once the pipe closes. Never resolves if stdin isn't a pipe.
    pub(super) async fn next(&mut self) -> Option<String> {
        match &mut self.0 {
            Some(lines) => lines.recv().await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(unix)]
fn is_pipe() -> bool {
    use std::os::fd::AsFd;
    use std::os::unix::fs::FileTypeExt;

    let stdin = std::io::stdin().as_fd().try_clone_to_owned();
    let metadata = stdin.and_then(|stdin| std::fs::File::from(stdin).metadata());
    metadata.is_ok_and(|metadata| metadata.file_type().is_fifo())
}

#[cfg(not(unix))]
fn is_pipe() -> bool {
    !std::io::IsTerminal::is_terminal(&std::io::stdin())
}
