//! Ensures that the child doesn't outlive the supervisor.
//!
//! Linux can signal a process when its parent dies, but the process must opt in itself, and safe
//! Rust can't run code between fork and exec. The supervisor therefore spawns this binary as a
//! trampoline, which requests the signal and then execs the application, keeping its PID and file
//! descriptors.

use std::convert::Infallible;
use std::env::{self, ArgsOs};
use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{self, Command};

use rustix::process::{Pid, Signal, getpid, getppid, set_parent_process_death_signal};

use crate::error::ErrorReason;

/// The trampoline's subcommand, which is hidden from help and completions.
const NAME: &str = "run-guarded";

/// Path to the running binary, which stays valid even if the file is replaced on disk.
const SELF_EXE: &str = "/proc/self/exe";

/// Returns a command that runs `program`, arranging for the child to be killed when this process
/// dies.
///
/// Spawn the command from a thread that lives as long as this process. Linux kills the child as
/// soon as the spawning thread exits.
pub(super) fn command(program: &OsStr, name: &OsStr) -> Command {
    let mut command = Command::new(SELF_EXE);
    let parent = getpid().as_raw_nonzero().to_string();
    command.args([OsStr::new(NAME), OsStr::new(&parent), program, name]);
    command
}

/// Returns whether this process is the trampoline spawned by [`command`].
pub(crate) fn is_requested() -> bool {
    env::args_os().nth(1).is_some_and(|verb| verb == NAME)
}

/// Replaces this process with the application. Only returns on failure.
pub(crate) fn exec_child() -> process::ExitCode {
    let mut arguments = env::args_os();
    let Err(error) = exec(&mut arguments);
    let reason = format!("error: failed to run the application: {error}\n");
    // There is nowhere to report a failure to write to stderr.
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
    // If the parent died before the parent-death signal was set up, no signal will arrive. Check
    // that the parent is still alive.
    let parent = parent.to_str().and_then(|parent| parent.parse().ok());
    if getppid() != parent.and_then(Pid::from_raw) {
        return Err(io::Error::other("the supervisor has exited"));
    }

    Err(Command::new(program).arg0(name).args(arguments).exec())
}
