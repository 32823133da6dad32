//! Runs `trimtab`: replicas, registrations and other commands.

use std::io::Read;
use std::process::{Command, Output, Stdio};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use trimtab_tests::eventually::{PATIENCE, wait_at_most, wait_until};
use trimtab_tests::process::{Process, clear_settings};
use trimtab_tests::replica_processes::ReplicaProcesses;

pub(crate) const TRIMTAB: &str = env!("CARGO_BIN_EXE_trimtab");

/// The `--timeout` of a command that must get a response before it times out. On a busy machine, a
/// change and one more response have taken over 600 ms.
pub(crate) const SHORT_TIMEOUT: &str = "3s";

/// A `trimtab` command with these arguments.
pub(crate) fn trimtab(arguments: &[&str]) -> Command {
    bare(TRIMTAB, arguments)
}

/// A command without the `TRIMTAB_*` variables of the test run.
pub(crate) fn bare(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    clear_settings(&mut command);
    command
        .args(arguments)
        // The width of the terminal must not change the output.
        .env_remove("COLUMNS")
        .env("USER", "tester")
        .env("TRIMTAB_LOG", "warn")
        .stdin(Stdio::null());
    command
}

/// Starts `trimtab`. It is killed when the result is dropped.
pub(crate) fn start(arguments: &[&str]) -> Process {
    Process::start_with_lines(&arguments.join(" "), trimtab(arguments))
}

/// The result of a command that has ended.
pub(crate) struct Done {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Done {
    pub(crate) fn of(output: Output) -> Self {
        Self {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// The JSON that the command printed. Panics if the exit code is not 0.
    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.code, Some(0), "{}{}", self.stdout, self.stderr);
        serde_json::from_str(&self.stdout).unwrap_or_else(|_| panic!("{}", self.stdout))
    }
}

/// Runs `trimtab` until it ends.
pub(crate) fn run(arguments: &[&str]) -> Done {
    Done::of(trimtab(arguments).output().unwrap())
}

/// A registry with one replica.
pub(crate) struct Registry {
    pub(crate) endpoint: String,
    ready: Value,
    processes: ReplicaProcesses,
    directory: TempDir,
    settings: &'static [&'static str],
}

impl Registry {
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts the replica with these additional flags of `trimtab serve`.
    pub(crate) fn start_with(settings: &'static [&'static str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let processes = ReplicaProcesses::on_loopback(1, directory.path());
        let mut registry = Self {
            endpoint: processes.endpoints(),
            ready: Value::Null,
            processes,
            directory,
            settings,
        };
        registry.start_replica();
        registry
    }

    fn start_replica(&mut self) {
        let ready = self.serve().line();
        self.ready = serde_json::from_str(&ready).unwrap();
    }

    /// Starts the replica, without waiting until it is ready.
    pub(crate) fn serve(&mut self) -> &Process {
        let flags = [&["--output", "json"], self.settings].concat();
        self.processes.start(1, trimtab(&[]), &flags)
    }

    /// The process of the replica. Panics if it does not run.
    pub(crate) fn replica(&self) -> &Process {
        self.processes.process(1)
    }

    /// A string field of the JSON that the replica printed when it was ready.
    pub(crate) fn ready(&self, what: &str) -> &str {
        self.ready[what].as_str().unwrap()
    }

    /// Kills the replica (SIGKILL), and starts it again with its data.
    pub(crate) fn kill_and_restart(&mut self) {
        self.kill();
        self.start_replica();
    }

    /// Kills the replica (SIGKILL).
    pub(crate) fn kill(&mut self) {
        self.processes.kill(1);
    }

    /// Kills the replica (SIGKILL), and deletes its data directory.
    pub(crate) fn lose_data(&mut self) {
        self.kill();
        std::fs::remove_dir_all(self.data_dir()).unwrap();
    }

    /// The data directory of the replica.
    pub(crate) fn data_dir(&self) -> String {
        self.processes.data_dir(1).to_str().unwrap().to_owned()
    }

    /// A path for a file of the test, outside the data directory.
    pub(crate) fn beside(&self, name: &str) -> String {
        let path = self.directory.path().join(name);
        path.to_str().unwrap().to_owned()
    }

    /// Stops the replica's process for this time (SIGSTOP), then continues it.
    pub(crate) fn pause(&self, time: Duration) {
        self.replica().signal(Signal::STOP);
        thread::sleep(time);
        self.replica().signal(Signal::CONT);
    }

    /// Stops the replica gracefully. Returns its exit code.
    pub(crate) fn stop(&mut self) -> Option<i32> {
        self.processes.stop(1)
    }

    /// Registers an instance with `trimtab register`. The returned process renews the lease until
    /// it ends.
    pub(crate) fn register(&self, service: &str, group: &str, id: &str, address: &str) -> Process {
        let arguments = ["register", service, group, address, "--id", id];
        let held = start(&self.here(&arguments));
        let line = held.line();
        assert!(line.contains(id), "{line}");
        held
    }

    /// Runs a command with this registry as `--endpoints`.
    pub(crate) fn run(&self, arguments: &[&str]) -> Done {
        run(&self.here(arguments))
    }

    /// As [`Registry::run`], with `--output json`. Returns the JSON. Panics if the exit code is
    /// not 0.
    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        let mut arguments = arguments.to_vec();
        arguments.extend(["--output", "json"]);
        self.run(&arguments).json()
    }

    /// Starts a command with this registry as `--endpoints`, without waiting until it ends.
    pub(crate) fn start_command(&self, arguments: &[&str]) -> Process {
        start(&self.here(arguments))
    }

    /// Repeats a command until `wanted` accepts its JSON. Returns that JSON.
    pub(crate) fn until(&self, arguments: &[&str], wanted: impl Fn(&Value) -> bool) -> Value {
        let arguments = [arguments, &["--output", "json"]].concat();
        let mut last = String::new();
        let found = wait_at_most(PATIENCE, || {
            let done = self.run(&arguments);
            let answer = serde_json::from_str(&done.stdout).unwrap_or(Value::Null);
            last = done.stdout + &done.stderr;
            wanted(&answer).then_some(answer)
        });
        found.unwrap_or_else(|| panic!("{arguments:?}: {last}"))
    }

    fn here<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        let mut all = arguments.to_vec();
        all.extend(["--endpoints", &self.endpoint]);
        all
    }
}

/// A registry with three replicas.
pub(crate) struct Trio {
    pub(crate) processes: ReplicaProcesses,
    _directory: TempDir,
}

impl Trio {
    /// Creates three replicas, and does not start them.
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            processes: ReplicaProcesses::on_loopback(3, directory.path()),
            _directory: directory,
        }
    }

    /// Starts all replicas, and waits until they are ready.
    pub(crate) fn start() -> Self {
        let mut trio = Self::new();
        for id in 1..=3 {
            trio.start_replica(id);
        }
        for id in 1..=3 {
            let line = trio.processes.process(id).line();
            assert!(line.contains("ready"), "{line}");
        }
        trio
    }

    /// Starts a replica with its existing data, without waiting until it is ready.
    pub(crate) fn start_replica(&mut self, id: u64) {
        self.processes.start(id, trimtab(&[]), &[]);
    }

    /// Kills a replica (SIGKILL), and starts it again with its data.
    pub(crate) fn kill_and_restart(&mut self, id: u64) {
        self.processes.kill(id);
        self.start_replica(id);
    }

    /// Stops the process of a replica (SIGSTOP). It can continue later.
    pub(crate) fn freeze(&self, id: u64) {
        self.processes.signal(id, Signal::STOP);
    }

    /// Continues the process of a frozen replica (SIGCONT).
    pub(crate) fn thaw(&self, id: u64) {
        self.processes.signal(id, Signal::CONT);
    }

    pub(crate) fn others(&self, than: u64) -> Vec<u64> {
        self.processes.others(&[than])
    }

    /// Waits until a replica knows the leader, and returns the leader's id. A replica that was
    /// frozen needs some time.
    pub(crate) fn leader(&self) -> u64 {
        wait_until("a leader", || {
            let status = self.run(&[1, 2, 3], &["cluster", "status", "--output", "json"]);
            let status: Value = serde_json::from_str(&status.stdout).ok()?;
            status["leader_id"].as_u64()
        })
    }

    /// Runs a command with these replicas as `--endpoints`, in this order.
    pub(crate) fn run(&self, ids: &[u64], arguments: &[&str]) -> Done {
        let endpoints = self.processes.endpoints_of(ids);
        run(&[arguments, &["--endpoints", &endpoints]].concat())
    }
}

/// Reads the output of a child process until its end.
pub(crate) fn read_all(mut from: impl Read) -> String {
    let mut text = String::new();
    from.read_to_string(&mut text).unwrap();
    text
}
