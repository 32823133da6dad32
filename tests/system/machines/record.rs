//! Events that actors report to the test process as JSON lines.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use trimtab_tests::history::Operation;

/// An actor's observation. Timestamps are microseconds from [`clock::now`](crate::clock::now).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(crate) enum Event {
    /// A caller's request completed.
    Call(Call),
    /// A caller started using this revision.
    Follows { at: u64, revision: u64 },
    /// A deploy script sent a request. The response is `None` if its outcome is unknown.
    Requested(Operation),
    /// A deploy script's request failed without taking effect.
    NotDone {
        called: u64,
        returned: u64,
        reason: String,
    },
    /// The registry confirmed that all callers have acked this revision.
    Confirmed { at: u64, revision: u64 },
    /// The reader's watch received a view from a replica.
    ObservedView(ObservedView),
    /// A read from one replica completed.
    ReplicaRead(ReplicaRead),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Call {
    pub(crate) started_at: u64,
    pub(crate) ended: u64,
    /// The caller's revision just before it sent the request.
    pub(crate) followed: u64,
    /// The response or error message.
    pub(crate) response: Result<CallResponse, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CallResponse {
    pub(crate) group: String,
    pub(crate) instance: String,
    /// The revision from which the instance was picked.
    pub(crate) revision: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ObservedView {
    pub(crate) at: u64,
    pub(crate) replica: u64,
    pub(crate) revision: u64,
    pub(crate) weights: BTreeMap<String, u32>,
    /// Instance statuses, keyed by ID.
    pub(crate) instances: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReplicaRead {
    pub(crate) started_at: u64,
    pub(crate) ended: u64,
    pub(crate) replica: u64,
    /// The view's revision, or an error message.
    pub(crate) response: Result<u64, String>,
}

/// Sends events to the test process over stdout. Writing to a file could block on a busy disk,
/// which would be mistaken for registry latency.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Recorder;

impl Recorder {
    /// Sends an event and flushes it, so that it survives if this process is killed.
    ///
    /// # Panics
    ///
    /// Panics if the pipe is closed, because the checker needs a complete history.
    pub(crate) fn record(self, event: &Event) {
        let mut line = serde_json::to_vec(event).expect("an event can be written as JSON");
        line.push(b'\n');
        let mut stdout = io::stdout().lock();
        let written = stdout.write_all(&line).and_then(|()| stdout.flush());
        written.expect("the test process reads stdout");
    }
}

/// The events that a process has reported so far.
#[derive(Debug, Clone, Default)]
pub(crate) struct Record {
    events: Arc<Mutex<Vec<Event>>>,
}

impl Record {
    /// Parses and adds an event. Ignores invalid JSON, since a killed process's last line may be
    /// truncated.
    pub(crate) fn add(&self, line: &str) {
        if let Ok(event) = serde_json::from_str(line) {
            self.locked().push(event);
        }
    }

    pub(crate) fn events(&self) -> Vec<Event> {
        self.locked().clone()
    }

    /// Writes all events to a file, for debugging.
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        for event in self.locked().iter() {
            serde_json::to_writer(&mut file, event)?;
            writeln!(file)?;
        }
        file.flush()
    }

    fn locked(&self) -> MutexGuard<'_, Vec<Event>> {
        self.events.lock()
    }
}
