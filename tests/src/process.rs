//! Child processes that end with the test that started them.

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

/// A command without the `TRIMTAB_*` variables of the environment.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    clear_trimtab_env(&mut command);
    command
}

/// A command whose output a test reads. The output does not depend on the user or the terminal of
/// the test run.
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

/// The command of an example of the client crate. `cargo test` builds the examples, but not with
/// `--test`.
///
/// # Panics
/// When this test does not run in a directory of Cargo.
pub fn example(name: &str) -> Command {
    // Cargo builds tests in `target/*/deps`, and examples in `target/*/examples`.
    let test = std::env::current_exe().expect("a path");
    let built = test.ancestors().nth(2).expect("a target directory");
    user_command(built.join("examples").join(name), &[])
}

/// Removes the `TRIMTAB_*` variables of the environment from a command.
pub fn clear_trimtab_env(command: &mut Command) {
    for (variable, _) in std::env::vars_os() {
        if variable.to_string_lossy().starts_with("TRIMTAB_") {
            command.env_remove(variable);
        }
    }
}

/// Opens `NAME.log` in `directory`, to append to it.
///
/// # Panics
/// When the file cannot be opened.
pub fn log_file(name: &str, directory: &Path) -> File {
    let path = directory.join(format!("{name}.log"));
    let log = OpenOptions::new().create(true).append(true).open(path);
    log.expect("a log file")
}

/// The result of a command that has ended.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code. `None`: a signal ended the command.
    pub code: Option<i32>,
    /// What the command printed as its result.
    pub stdout: String,
    /// What the command printed as progress, warnings and errors.
    pub stderr: String,
}

impl CommandOutput {
    /// Takes the output of a command.
    ///
    /// # Panics
    /// When the output is not UTF-8.
    pub fn new(output: Output) -> Self {
        Self {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).expect("UTF-8"),
            stderr: String::from_utf8(output.stderr).expect("UTF-8"),
        }
    }

    /// The JSON that the command printed.
    ///
    /// # Panics
    /// When the exit code is not 0, or the output is not JSON.
    pub fn json(&self) -> Value {
        assert_eq!(self.code, Some(0), "{}{}", self.stdout, self.stderr);
        serde_json::from_str(&self.stdout).unwrap_or_else(|_| panic!("{}", self.stdout))
    }

    /// Asserts that a command run with `--output json` failed, and returns its `error` object.
    ///
    /// # Panics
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

/// A running program. Dropping this value kills the program. Its stdin closes when the test process
/// ends for any reason. This ends `trimtab serve --until-stdin-closes`.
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
    /// Starts a program. Its stderr is appended to `NAME.log` in `directory`, and `on_line` gets
    /// each line of its stdout.
    ///
    /// # Panics
    /// When the program cannot be started.
    pub fn start(
        name: &str,
        mut command: Command,
        directory: &Path,
        on_line: impl FnMut(String) + Send + 'static,
    ) -> Process {
        command.stderr(log_file(name, directory));
        Process::start_with_stderr(name, command, on_line)
    }

    /// As [`Process::start`]. The stderr is the one that `command` sets.
    ///
    /// # Panics
    /// When the program cannot be started.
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

    /// Starts a program whose stdout is read with [`Process::line`]. Its stderr becomes output of
    /// the test, so it is shown only if the test fails.
    ///
    /// # Panics
    /// When the program cannot be started.
    #[allow(clippy::print_stderr, reason = "the test harness captures this macro")]
    pub fn start_with_lines(name: &str, mut command: Command) -> Process {
        command.stderr(Stdio::piped());
        let mut process = Process::start_with_lines_and_stderr(name, command);

        // It is not joined, because a child of the program can keep the pipe open.
        let stderr = BufReader::new(process.child.stderr.take().expect("piped"));
        std::thread::spawn(move || {
            for line in stderr.split(b'\n').map_while(Result::ok) {
                eprintln!("{}", String::from_utf8_lossy(&line));
            }
        });
        process
    }

    /// As [`Process::start_with_lines`]. The stderr is the one that `command` sets.
    ///
    /// # Panics
    /// When the program cannot be started.
    pub fn start_with_lines_and_stderr(name: &str, command: Command) -> Process {
        let (sender, lines) = channel();
        let mut process = Process::start_with_stderr(name, command, move |line| {
            // This fails if the test has ended.
            let _ = sender.send(line);
        });
        process.lines = Some(Mutex::new(lines));
        process
    }

    /// Waits for the next line of the program's stdout.
    ///
    /// # Panics
    /// When no line comes in time, or [`Process::start_with_lines`] did not start the program.
    pub fn line(&self) -> String {
        let lines = self
            .lines
            .as_ref()
            .expect("start_with_lines started the program");
        let lines = lines.lock();
        let line = lines.recv_timeout(WAIT_TIMEOUT);
        line.unwrap_or_else(|error| panic!("no line of {}: {error}", self.name))
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal. To stop a program, send SIGTERM. Programs that a shell starts in the
    /// background ignore SIGINT, and so do their child processes.
    ///
    /// # Panics
    /// When the program has already ended and was waited for.
    pub fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.id()).ok().and_then(Pid::from_raw);
        let id = id.expect("a process id");
        let sent = kill_process(id, signal);
        sent.unwrap_or_else(|error| panic!("sending {signal:?} to {}: {error}", self.name));
        if signal == Signal::STOP {
            // On a busy machine, the program can answer requests for a short time after `kill` has
            // returned.
            let stopped = waitid(WaitId::Pid(id), WaitIdOptions::STOPPED);
            stopped.unwrap_or_else(|error| panic!("waiting until {} stops: {error}", self.name));
        }
    }

    /// Kills the program (SIGKILL), and waits until it has ended.
    pub fn kill(&mut self) {
        // The program may have ended already.
        let _ended = self.child.kill();
        let _status = self.child.wait();
    }

    /// The next line of the program's stdout, if it is already available.
    pub fn next_line(&self) -> Option<String> {
        self.lines.as_ref()?.lock().try_recv().ok()
    }

    /// Stops the program gracefully (SIGTERM), and returns its exit code.
    ///
    /// # Panics
    /// When the program does not end in time.
    pub fn terminate(mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.wait().code()
    }

    /// Writes a line to the program's stdin.
    ///
    /// # Panics
    /// When the stdin is closed.
    pub fn send_line(&self, line: &str) {
        let mut stdin = self.stdin.as_ref().expect("an open stdin");
        let sent = stdin.write_all(format!("{line}\n").as_bytes());
        sent.unwrap_or_else(|error| panic!("writing to {}: {error}", self.name));
    }

    /// Closes the program's stdin.
    pub fn close_stdin(&mut self) {
        self.stdin = None;
    }

    /// The exit status, if the program has ended.
    ///
    /// # Panics
    /// When the operating system does not return the status.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the status of a child")
    }

    /// Waits until the program ends, and until all lines of its stdout are read.
    ///
    /// # Panics
    /// When the program does not end in time.
    pub fn wait(&mut self) -> ExitStatus {
        let what = format!("the end of {}", self.name);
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
