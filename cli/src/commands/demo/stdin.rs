//! The pipe through which another program steers a demo server or a demo caller.

use tokio::sync::mpsc;

use crate::signals::stdin_lines;

/// The lines of stdin, if it is a pipe. Any other stdin is ignored: a background job that reads its
/// terminal is stopped, and the immediate end of /dev/null would end the program.
#[derive(Debug)]
pub(super) struct PipedLines(Option<mpsc::Receiver<String>>);

impl PipedLines {
    pub(super) fn from_stdin() -> Self {
        Self(is_pipe().then(stdin_lines))
    }

    /// The next line, or `None` when the pipe is closed. Never resolves without a pipe.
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
