//! Runs an actor subprocess and collects its events.

use std::path::{Path, PathBuf};
use std::process::Command;

use trimtab_tests::process;

use crate::record::{Event, Record};

/// A running actor. On drop, its events are saved alongside its log.
#[derive(Debug)]
pub(crate) struct Process {
    process: process::Process,
    record: Record,
    events_file: PathBuf,
}

impl Process {
    pub(crate) fn start(name: &str, mut command: Command, directory: &Path) -> Self {
        process::clear_trimtab_env(&mut command);
        let record = Record::default();
        let events = record.clone();
        Process {
            process: process::Process::start(name, command, directory, move |line| {
                events.add(&line);
            }),
            record,
            events_file: directory.join(format!("{name}.jsonl")),
        }
    }

    /// Returns the events reported so far.
    pub(crate) fn events(&self) -> Vec<Event> {
        self.record.events()
    }

    /// Kills the process (SIGKILL).
    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }

    /// Closes stdin, waits for the process to exit and returns all its events.
    ///
    /// # Panics
    ///
    /// Panics if the process fails or doesn't exit in time.
    pub(crate) fn finish(mut self) -> Vec<Event> {
        self.process.close_stdin();
        let status = self.process.wait();
        assert!(status.success(), "the process exited with {status}");
        self.events()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.record.events().is_empty() {
            // The file is only for debugging, so an error does not fail the test.
            let _unwritten = self.record.write(&self.events_file);
        }
    }
}
