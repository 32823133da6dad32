//! Runs code paths without sockets, disks and threads many times, so that callgrind can count their
//! instructions.
//!
//! `trimtab-bench instructions` starts this program under callgrind. callgrind counts only the
//! instructions in [`counted::counted`], and writes a dump after each call of this function. For
//! each dump, this program prints a line with the number of the dump, the number of runs, and the
//! name of the code path.

mod calls;
mod counted;
mod registry;
mod views;
mod world;

use std::io::{self, Write};
use std::process::ExitCode;

use crate::counted::Counter;

/// The error message of a code path that failed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Failure(String);

fn main() -> ExitCode {
    let mut counter = Counter::default();
    let ran = registry::run(&mut counter)
        .and_then(|()| views::run(&mut counter))
        .and_then(|()| calls::run(&mut counter));
    match ran {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // Ignores the error if stderr is closed.
            let _unread = writeln!(io::stderr(), "trimtab-instructions: {failure}");
            ExitCode::FAILURE
        }
    }
}
