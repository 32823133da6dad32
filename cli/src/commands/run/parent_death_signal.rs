//! Makes sure that the program does not outlive the supervisor.
//!
//! Linux can send a signal to a process when its parent dies. Each process must request that
//! itself, and Rust has no safe way to run code between fork and exec. So the supervisor starts
//! this binary again. The new process requests the signal, and then becomes the program with the
//! same process id and the same files.

use std::convert::Infallible;
use std::env::{self, ArgsOs};
use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{self, Command};

use rustix::process::{Pid, Signal, getpid, getppid, set_parent_process_death_signal};

use crate::error::ErrorReason;

/// The hidden command. Help and completions do not show it.
const NAME: &str = "run-guarded";

/// This binary, even if its file was replaced after the start.
const SELF_EXE: &str = "/proc/self/exe";

/// Returns a command that becomes `program` and dies with this process. Start it on a thread that
/// lives as long as the process: for Linux, the thread is the parent.
pub(super) fn command(program: &OsStr, name: &OsStr) -> Command {
    let mut command = Command::new(SELF_EXE);
    let parent = getpid().as_raw_nonzero().to_string();
    command.args([OsStr::new(NAME), OsStr::new(&parent), program, name]);
    command
}

/// Whether this process was started by [`command`].
pub(crate) fn is_requested() -> bool {
    env::args_os().nth(1).is_some_and(|verb| verb == NAME)
}

/// Becomes the program. Returns only if that fails.
pub(crate) fn exec_child() -> process::ExitCode {
    let mut arguments = env::args_os();
    let Err(error) = exec(&mut arguments);
    let reason = format!("error: cannot run the program: {error}\n");
    // If stderr cannot be written, the error cannot be reported.
    let _ = io::stderr().write_all(reason.as_bytes());
    ErrorReason::NotExecutable.into()
}

fn exec(arguments: &mut ArgsOs) -> io::Result<Infallible> {
    let mut next = || arguments.next().ok_or(io::ErrorKind::InvalidInput);
    let _binary = next()?;
    let _verb = next()?;
    let parent = next()?;
    let program = next()?;
    let name = next()?;

    set_parent_process_death_signal(Some(Signal::KILL))?;
    // The parent may have died before the signal was requested.
    let parent = parent.to_str().and_then(|parent| parent.parse().ok());
    if getppid() != parent.and_then(Pid::from_raw) {
        return Err(io::Error::other("the supervisor has died"));
    }

    Err(Command::new(program).arg0(name).args(arguments).exec())
}
