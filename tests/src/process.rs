//! Child processes that are cleaned up when their test finishes.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;

use parking_lot::Mutex;
pub use rustix::process::Signal;
use rustix::process::{Pid, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::Value;

use crate::eventually::{WAIT_TIMEOUT, wait_until};

/// Creates a command that doesn't inherit `TRIMTAB_*` environment variables.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    clear_trimtab_env(&mut command);
    command
}

/// Creates a command whose output doesn't depend on the current user or terminal.
pub fn user_command(program: impl AsRef<OsStr>, arguments: &[&str]) -> Command {
    let mut command = command(program);
    command
        .args(arguments)
        .env_remove("COLUMNS")
        .env("USER", "tester")
        .env("TRIMTAB_LOG", "warn")
        .stdin(Stdio::null());
    command
}

/// Creates a command that runs one of the client crate's examples.
///
/// `cargo test` builds the examples unless it's run with `--test`.
///
/// # Panics
///
/// Panics if the example hasn't been built.
pub fn example(name: &str) -> Command {
    // Examples are in `target/*/examples`, but the test binary's depth is up to Cargo.
    let test = std::env::current_exe().expect("a path");
    let program = test
        .ancestors()
        .map(|directory| directory.join("examples").join(name))
        .find(|program| program.is_file())
        .expect("an example that has been built");
    user_command(program, &[])
}

/// Prevents `command` from inheriting `TRIMTAB_*` environment variables.
pub fn clear_trimtab_env(command: &mut Command) {
    for (variable, _) in std::env::vars_os() {
        if variable.to_string_lossy().starts_with("TRIMTAB_") {
            command.env_remove(variable);
        }
    }
}

/// Opens `NAME.log` in `directory` for appending.
///
/// # Panics
///
/// Panics if the file can't be opened.
pub fn log_file(name: &str, directory: &Path) -> File {
    let path = directory.join(format!("{name}.log"));
    let log = OpenOptions::new().create(true).append(true).open(path);
    log.expect("a log file")
}

/// The output of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code, or `None` if the process was killed by a signal.
    pub code: Option<i32>,
    /// Standard output, which contains the result.
    pub stdout: String,
    /// Standard error, which contains progress, warnings and errors.
    pub stderr: String,
}

impl CommandOutput {
    /// Decodes a command's output.
    ///
    /// # Panics
    ///
    /// Panics if the output isn't UTF-8.
    pub fn new(output: Output) -> Self {
        Self {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).expect("UTF-8"),
            stderr: String::from_utf8(output.stderr).expect("UTF-8"),
        }
    }

    /// Parses stdout as JSON.
    ///
    /// # Panics
    ///
    /// Panics if the command failed or stdout isn't valid JSON.
    pub fn json(&self) -> Value {
        assert_eq!(self.code, Some(0), "{}{}", self.stdout, self.stderr);
        serde_json::from_str(&self.stdout).unwrap_or_else(|_| panic!("{}", self.stdout))
    }

    /// Asserts that a command run with `--output json` failed, and returns its `error` object.
    ///
    /// # Panics
    ///
    /// If the exit code or reason differs, or the last line on stderr is not a JSON error.
    #[track_caller]
    pub fn assert_error(&self, code: i32, reason: &str) -> Value {
        assert_eq!(self.code, Some(code), "{}{}", self.stdout, self.stderr);
        let line = self.stderr.lines().next_back().unwrap_or_default();
        let document: Value = serde_json::from_str(line).unwrap_or_default();
        assert_eq!(document["error"]["reason"], reason, "{}", self.stderr);
        document["error"].clone()
    }
}

/// A child process that is killed on drop.
///
/// Even if the test process crashes, the child's stdin closes, which stops
/// `trimtab serve --until-stdin-closes`.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    stdin: Option<ChildStdin>,
    reader: Option<JoinHandle<()>>,
    /// Lines that [`Process::line`] has not returned yet.
    lines: Option<Mutex<Receiver<String>>>,
}

impl Process {
    /// Spawns a process, appending stderr to `NAME.log` in `directory` and passing each line of
    /// stdout to `on_line`.
    ///
    /// # Panics
    ///
    /// Panics if the process can't be spawned.
    pub fn start(
        name: &str,
        mut command: Command,
        directory: &Path,
        on_line: impl FnMut(String) + Send + 'static,
    ) -> Process {
        command.stderr(log_file(name, directory));
        Process::start_with_stderr(name, command, on_line)
    }

    /// Like [`Process::start`], but leaves stderr as configured on `command`.
    ///
    /// # Panics
    ///
    /// Panics if the process can't be spawned.
    pub fn start_with_stderr(
        name: &str,
        mut command: Command,
        on_line: impl FnMut(String) + Send + 'static,
    ) -> Process {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {name}: {error}"));
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let read = move || stdout.lines().map_while(Result::ok).for_each(on_line);
        Process {
            name: name.to_owned(),
            stdin: child.stdin.take(),
            child,
            reader: Some(std::thread::spawn(read)),
            lines: None,
        }
    }

    /// Spawns a process whose stdout can be read with [`Process::line`].
    ///
    /// Its stderr is captured with the test's output, so it's only shown on failure.
    ///
    /// # Panics
    ///
    /// Panics if the process can't be spawned.
    #[allow(clippy::print_stderr, reason = "the test harness captures this macro")]
    pub fn start_with_lines(name: &str, mut command: Command) -> Process {
        command.stderr(Stdio::piped());
        let mut process = Process::start_with_lines_and_stderr(name, command);

        // Detach the reader thread, because a grandchild process could keep the pipe open.
        let stderr = BufReader::new(process.child.stderr.take().expect("piped"));
        std::thread::spawn(move || {
            for line in stderr.split(b'\n').map_while(Result::ok) {
                eprintln!("{}", String::from_utf8_lossy(&line));
            }
        });
        process
    }

    /// Like [`Process::start_with_lines`], but leaves stderr as configured on `command`.
    ///
    /// # Panics
    ///
    /// Panics if the process can't be spawned.
    pub fn start_with_lines_and_stderr(name: &str, command: Command) -> Process {
        let (sender, lines) = channel();
        let mut process = Process::start_with_stderr(name, command, move |line| {
            // The receiver is gone once the test has finished.
            let _ = sender.send(line);
        });
        process.lines = Some(Mutex::new(lines));
        process
    }

    /// Waits for the next line of stdout.
    ///
    /// # Panics
    ///
    /// Panics if no line arrives in time, or stdout is being passed to a callback instead.
    pub fn line(&self) -> String {
        let lines = self
            .lines
            .as_ref()
            .expect("start_with_lines started the program");
        let lines = lines.lock();
        let line = lines.recv_timeout(WAIT_TIMEOUT);
        line.unwrap_or_else(|error| panic!("failed to read a line from {}: {error}", self.name))
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal to the process.
    ///
    /// Use SIGTERM rather than SIGINT to stop it, because a shell's background jobs and their
    /// children ignore SIGINT.
    ///
    /// # Panics
    ///
    /// Panics if the process has already been reaped.
    pub fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.id()).ok().and_then(Pid::from_raw);
        let id = id.expect("a process id");
        let sent = kill_process(id, signal);
        sent.unwrap_or_else(|error| panic!("sending {signal:?} to {}: {error}", self.name));
        if signal == Signal::STOP {
            // Signals are asynchronous, so on a busy machine the process can keep serving requests
            // briefly after `kill` returns.
            let stopped = waitid(WaitId::Pid(id), WaitIdOptions::STOPPED);
            stopped.unwrap_or_else(|error| panic!("waiting until {} stops: {error}", self.name));
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        // The process may have already exited.
        let _ended = self.child.kill();
        let _status = self.child.wait();
    }

    /// Returns the next line of stdout if one is available, without blocking.
    pub fn next_line(&self) -> Option<String> {
        self.lines.as_ref()?.lock().try_recv().ok()
    }

    /// Sends SIGTERM, waits for the process to exit and returns its exit code.
    ///
    /// # Panics
    ///
    /// Panics if the process doesn't exit in time.
    pub fn terminate(mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.wait().code()
    }

    /// Writes a line to stdin.
    ///
    /// # Panics
    ///
    /// Panics if stdin is closed.
    pub fn send_line(&self, line: &str) {
        let mut stdin = self.stdin.as_ref().expect("an open stdin");
        let sent = stdin.write_all(format!("{line}\n").as_bytes());
        sent.unwrap_or_else(|error| panic!("writing to {}: {error}", self.name));
    }

    /// Closes the process's stdin.
    pub fn close_stdin(&mut self) {
        self.stdin = None;
    }

    /// Returns the exit status, or `None` if the process is still running.
    ///
    /// # Panics
    ///
    /// Panics if the status can't be queried.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the status of a child")
    }

    /// Waits for the process to exit and for its stdout to be fully read.
    ///
    /// # Panics
    ///
    /// Panics if the process doesn't exit in time.
    pub fn wait(&mut self) -> ExitStatus {
        let what = format!("{} to exit", self.name);
        let status = wait_until(&what, || self.status());
        if let Some(reader) = self.reader.take() {
            reader
                .join()
                .expect("the thread that reads stdout succeeds");
        }
        status
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
