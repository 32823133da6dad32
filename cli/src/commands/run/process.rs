//! The process of the supervised program: how it is found, started, signalled and reaped.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{Access, access};
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, kill_process, kill_process_group,
    test_kill_process_group, wait,
};

use crate::commands::run::termination::ChildExit;
use crate::error::{CliError, ErrorReason};

/// The data that is needed to start the program.
#[derive(Debug)]
pub(crate) struct Program {
    path: PathBuf,
    name: OsString,
    arguments: Vec<OsString>,
    environment: Vec<(&'static str, String)>,
}

/// The program and its process group. While the group has a process, no other process or group gets
/// its id.
#[derive(Debug)]
pub(crate) struct Process {
    id: Pid,
    /// How the program itself has ended. `None` while it runs.
    exit: Option<ChildExit>,
    /// Whether the group has the stop signal, and its time to end is not over.
    is_stopping: bool,
}

// === impl Program ===

impl Program {
    /// Finds the program in the same way as a shell.
    ///
    /// # Errors
    /// There is no such program, or it may not be executed. The exit codes are the same as in a
    /// shell.
    pub(crate) fn find(
        command: &[OsString],
        environment: Vec<(&'static str, String)>,
    ) -> Result<Self, CliError> {
        let Some((name, arguments)) = command.split_first() else {
            return Err(CliError::new(ErrorReason::Usage, "no program is named"));
        };
        Ok(Self {
            path: find(name)?,
            name: name.clone(),
            arguments: arguments.to_vec(),
            environment,
        })
    }

    pub(crate) fn extend_env(&mut self, variables: impl Iterator<Item = (&'static str, String)>) {
        self.environment.extend(variables);
    }

    /// Starts the program in its own process group. So Ctrl-C reaches only the supervisor, which
    /// drains the instance first.
    ///
    /// # Errors
    /// The system cannot start the program.
    pub(crate) fn start(&self) -> io::Result<Process> {
        // Process 1 of a container may not reap orphans. Dead orphans would then stay in the
        // process group, and the group would never seem to end. So this process adopts and reaps
        // them.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));

        let child = self.command().process_group(0).spawn()?;
        // Only the id is kept, because `Process::reap` waits for the program and for orphans.
        let id = i32::try_from(child.id())
            .ok()
            .and_then(Pid::from_raw)
            .ok_or_else(|| io::Error::other("it has no process id"))?;
        Ok(Process {
            id,
            exit: None,
            is_stopping: false,
        })
    }

    fn command(&self) -> Command {
        let mut command = self.bare_command();
        command.args(&self.arguments);
        for (variable, value) in &self.environment {
            command.env(variable, value);
        }
        command
    }

    #[cfg(target_os = "linux")]
    fn bare_command(&self) -> Command {
        crate::commands::run::parent_death_signal::command(self.path.as_os_str(), &self.name)
    }

    /// On this system, the program continues if the supervisor is killed.
    #[cfg(not(target_os = "linux"))]
    fn bare_command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command.arg0(&self.name);
        command
    }
}

fn find(name: &OsStr) -> Result<PathBuf, CliError> {
    let as_path = Path::new(name);
    let candidates: Vec<PathBuf> = if name.as_encoded_bytes().contains(&b'/') {
        vec![as_path.to_owned()]
    } else {
        let path = env::var_os("PATH").unwrap_or_default();
        env::split_paths(&path)
            .map(|directory| directory.join(as_path))
            .collect()
    };

    let mut found = candidates.into_iter().filter(|path| path.is_file());
    let first = found.next().ok_or_else(|| {
        let message = format!("there is no program {}", as_path.display());
        CliError::new(ErrorReason::CommandNotFound, message)
    })?;
    let not_executable = format!("{} may not be executed", first.display());
    std::iter::once(first)
        .chain(found)
        .find(|path| access(path, Access::EXEC_OK).is_ok())
        .ok_or_else(|| CliError::new(ErrorReason::NotExecutable, not_executable))
}

// === impl Process ===

impl Process {
    pub(crate) fn id(&self) -> u32 {
        self.id.as_raw_nonzero().get().unsigned_abs()
    }

    /// Sends a signal only to the program, and not to its process group. A signal that tells the
    /// program to reload could kill its workers.
    pub(crate) fn signal(&self, signal: Signal) {
        if self.exit.is_none() {
            // Fails only if the program has already ended.
            let _ = kill_process(self.id, signal);
        }
    }

    /// Sends the stop signal to the process group, because shells and `npm` do not pass it on to
    /// the server.
    pub(crate) fn stop(&mut self, signal: Signal) {
        self.is_stopping = true;
        let _ = kill_process_group(self.id, signal);
    }

    /// Kills the program and the processes that are still in its process group.
    pub(crate) fn kill(&mut self) {
        self.is_stopping = false;
        let _ = kill_process_group(self.id, Signal::KILL);
    }

    /// Whether the program has ended, and the rest of its group has not.
    pub(crate) fn is_lingering(&self) -> bool {
        self.exit.is_some()
    }

    /// Reaps every process that has ended: the program, and orphans. Returns how the program ended,
    /// if it has ended.
    ///
    /// After the stop signal, the exit is returned only when all processes of the group have ended.
    /// If the program ends without a stop signal, the rest of its group is killed at once.
    pub(crate) fn reap(&mut self) -> Option<ChildExit> {
        while let Ok(Some((id, status))) = wait(WaitOptions::NOHANG) {
            if id == self.id {
                self.exit = exit(status);
            }
        }

        let exit = self.exit?;
        if self.is_stopping && test_kill_process_group(self.id).is_ok() {
            return None;
        }
        self.kill();
        Some(exit)
    }
}

fn exit(status: WaitStatus) -> Option<ChildExit> {
    let byte = |number: i32| u8::try_from(number).unwrap_or(u8::MAX);
    match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => Some(ChildExit::Code(byte(code))),
        (None, Some(signal)) => Some(ChildExit::Signal(byte(signal))),
        (None, None) => None,
    }
}
