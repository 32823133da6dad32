//! The function in which callgrind counts instructions.

use std::io::{self, Write};

use crate::Failure;

/// Runs code paths one after another, and prints a line for each path.
#[derive(Debug, Default)]
pub(crate) struct Counter {
    count: u64,
}

impl Counter {
    /// Runs a code path once without counting, then `times` times with counting. The first run
    /// creates data that is initialized at first use. The argument of `path` is the number of
    /// earlier runs.
    pub(crate) fn path(
        &mut self,
        name: &str,
        times: u64,
        mut path: impl FnMut(u64) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        path(0)?;
        self.count += 1;
        let mut result = Ok(());
        counted(&mut || result = (1..=times).try_for_each(&mut path));
        result?;
        let said = writeln!(io::stdout(), "{}\t{times}\t{name}", self.count);
        said.map_err(|error| Failure(format!("printing: {error}")))
    }
}

/// callgrind counts the instructions of `run`. It finds this function by its name, so the compiler
/// must not inline it.
#[inline(never)]
pub(crate) fn counted(run: &mut dyn FnMut()) {
    run();
    // Prevents a tail call. With a tail call, this function would end before `run`.
    std::hint::black_box(());
}
