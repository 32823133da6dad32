//! The events that the processes of a scenario report, each as one line of JSON.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use trimtab_tests::history::Operation;

/// An event. All times are values of [`clock::now`](crate::clock::now), in microseconds.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(crate) enum Event {
    /// A call of a caller ended.
    Call(Call),
    /// A caller started to use this revision.
    Follows { at: u64, revision: u64 },
    /// A deploy script sent a request. The operation has no answer if the result is unknown.
    Requested(Operation),
    /// A request of a deploy script failed and had no effect.
    NotDone {
        called: u64,
        returned: u64,
        reason: String,
    },
    /// The registry reported to a deploy script that all callers use this revision.
    Confirmed { at: u64, revision: u64 },
    /// A replica sent a view of the service to a caller.
    ObservedView(ObservedView),
    /// A read from one replica ended.
    ReplicaRead(ReplicaRead),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Call {
    pub(crate) started_at: u64,
    pub(crate) ended: u64,
    /// The revision that the caller used just before the call.
    pub(crate) followed: u64,
    /// The answer, or the error message.
    pub(crate) response: Result<CallResponse, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CallResponse {
    pub(crate) group: String,
    pub(crate) instance: String,
    /// The revision of the view that the caller selected the instance from.
    pub(crate) revision: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ObservedView {
    pub(crate) at: u64,
    pub(crate) replica: u64,
    pub(crate) revision: u64,
    pub(crate) weights: BTreeMap<String, u32>,
    /// The status of each instance, by id.
    pub(crate) instances: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReplicaRead {
    pub(crate) started_at: u64,
    pub(crate) ended: u64,
    pub(crate) replica: u64,
    /// The revision of the view, or the error message.
    pub(crate) response: Result<u64, String>,
}

/// Sends events to the test process, over stdout. It does not use a file: a busy disk would delay
/// this process, and this would look like a delay of the registry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Recorder;

impl Recorder {
    /// Sends an event without buffering, so that the event is not lost when this process is killed.
    ///
    /// # Panics
    /// When the test process has closed the pipe. The checks need a history without gaps.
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
    /// Adds the event in a line. Ignores an invalid line: the last line of a killed process can be
    /// incomplete.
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
