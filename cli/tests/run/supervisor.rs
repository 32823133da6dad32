//! Starts `trimtab run` and reads its event stream.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, Command};
use tokio::time::timeout;
use trimtab_tests::eventually::WAIT_TIMEOUT;
use trimtab_tests::process::command;

/// A `trimtab run` process that is killed on drop.
pub(crate) struct Supervisor {
    child: Child,
    lines: Lines<BufReader<ChildStderr>>,
    /// Names of the events read so far.
    pub(crate) events: Vec<String>,
    /// The final error's reason, once it has been read.
    pub(crate) error_reason: Option<String>,
}

/// Builds a `trimtab` command with no arguments.
pub(crate) fn trimtab() -> Command {
    let mut command = Command::from(command(env!("CARGO_BIN_EXE_trimtab")));
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

impl Supervisor {
    /// Starts `command`, which must write its events as JSON to stderr.
    pub(crate) fn start(mut command: Command) -> Self {
        let mut child = command
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stderr = child.stderr.take().unwrap();
        Self {
            child,
            lines: BufReader::new(stderr).lines(),
            events: Vec::new(),
            error_reason: None,
        }
    }

    /// Waits for the event `name`, and returns its message.
    pub(crate) async fn event(&mut self, name: &str) -> String {
        loop {
            let line = timeout(WAIT_TIMEOUT, self.lines.next_line()).await;
            let line = line.unwrap_or_else(|_| panic!("no event {name} after {:?}", self.events));
            let line = line.unwrap();
            let line = line.unwrap_or_else(|| panic!("exited without {name}: {:?}", self.events));
            if let Some((event, message)) = self.take(&line)
                && event == name
            {
                return message;
            }
        }
    }

    fn take(&mut self, line: &str) -> Option<(String, String)> {
        let reported: Value = serde_json::from_str(line).ok()?;
        if let Some(reason) = reported["error"]["reason"].as_str() {
            self.error_reason = Some(reason.to_owned());
        }
        let event = reported["event"].as_str()?.to_owned();
        // These events are timing-dependent, so leave them out of the recorded sequence.
        if !["announced", "requests_in_flight"].contains(&event.as_str()) {
            self.events.push(event.clone());
        }
        Some((event, reported["message"].as_str()?.to_owned()))
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.child.id().expect("a running process")).unwrap();
        kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
    }

    /// Signals the command's children, to reach a supervisor that runs under `unshare`.
    pub(crate) fn signal_child(&self, signal: Signal) {
        let id = self.child.id().expect("a running process");
        let children = format!("/proc/{id}/task/{id}/children");
        let children = std::fs::read_to_string(children).unwrap();
        for child in children.split_whitespace() {
            kill_process(Pid::from_raw(child.parse().unwrap()).unwrap(), signal).unwrap();
        }
    }

    /// Waits for the process to exit and returns its exit code.
    pub(crate) async fn wait_for_exit(&mut self) -> i32 {
        let wait = timeout(WAIT_TIMEOUT, async {
            while let Ok(Some(line)) = self.lines.next_line().await {
                self.take(&line);
            }
            self.child.wait().await
        });
        let status = wait.await.expect("process should exit").unwrap();
        status.code().expect("an exit code, not a signal")
    }

    /// Returns how many `name` events have been read so far.
    pub(crate) fn count(&self, name: &str) -> usize {
        self.events.iter().filter(|event| *event == name).count()
    }
}
