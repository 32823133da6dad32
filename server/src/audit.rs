//! The audit log, which records changes, operator requests and authorization failures as JSON
//! lines.
//!
//! Entries are queued for a dedicated writer thread, so neither Raft nor request handlers block on
//! the disk. If the writer falls too far behind, lines are dropped and counted. The file is
//! reopened for every write, so it can be rotated or deleted at any time.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
#[cfg(unix)]
use rustix::fs::{OFlags, fcntl_setfl};
use serde::Deserialize;
use tokio::sync::oneshot;
use tokio::time::timeout;
use trimtab_registry::cluster_changes::ClusterChange;
use trimtab_registry::event::{Event, InstanceChange};
use trimtab_registry::history::RouteChange;
use trimtab_registry::revision::Revision;
use trimtab_registry::state::Registry;

use self::line::Line;
use self::requests::{InstanceLineLimiter, RecordOutcome, RequestAggregator};
use crate::tasks::TaskFailures;

mod line;
mod requests;

pub(crate) use self::requests::ClientRequest;

/// Maximum number of lines queued for the writer thread.
const QUEUE_MAX: usize = 100_000;

/// Maximum amount of output to buffer while the file is unwritable.
const BUFFER_BYTES_MAX: usize = 8 << 20;

/// Buffer size that triggers a write. The lines for a single change can push the buffer 2 MB past
/// this size.
const WRITE_THRESHOLD_BYTES: usize = 1 << 20;

/// How often the writer retries a failed write and emits aggregated request counts.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);

/// How long file I/O can take before it's reported as blocked. Also limits how long startup and
/// shutdown wait for the writer.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);

/// How much of the file's tail to scan for the latest change after a restart. Megabytes of denied
/// requests may have been logged since that change.
const TAIL_BYTES: u64 = 16 << 20;

/// A cloneable handle to the audit log. The default handle discards everything.
#[derive(Clone, Debug, Default)]
pub struct Audit(Option<Arc<Inner>>);

#[derive(Debug)]
struct Inner {
    queue: Sender<Entry>,
    shared: Arc<Shared>,
    /// The revision up to which changes have been queued, if known.
    queued_revision: Mutex<Option<Revision>>,
}

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    /// Number of lines queued for the writer thread.
    queued_lines: AtomicUsize,
    /// Number of lines dropped since the last line was written.
    dropped: AtomicU64,
    /// Number of lines dropped since startup.
    dropped_total: AtomicU64,
    /// When the current file operation started, if one is in progress.
    io_started_at: Mutex<Option<Instant>>,
    /// The error from the last write, if it failed.
    problem: Mutex<Option<String>>,
}

#[derive(Debug)]
enum Entry {
    /// Sets the cluster ID for subsequent changes. The writer replies with the latest revision
    /// logged for that cluster.
    SetCluster(u64, oneshot::Sender<Option<Revision>>),
    /// Requests a flush. The writer drops the sender once it has attempted to write all earlier
    /// lines.
    Flush(oneshot::Sender<()>),
    Route(Arc<RouteChange>),
    ClusterChange(Arc<ClusterChange>),
    Instances(Arc<InstanceChange>),
    Request(ClientRequest),
}

impl Entry {
    fn revision(&self) -> Revision {
        match self {
            Entry::Route(change) => change.revision,
            Entry::ClusterChange(change) => change.revision,
            Entry::Instances(change) => change.revision,
            Entry::SetCluster(..) | Entry::Flush(_) | Entry::Request(_) => Revision::default(),
        }
    }

    /// Returns the maximum number of lines this entry can produce.
    fn lines(&self) -> usize {
        match self {
            Entry::Instances(change) => change.instances.len(),
            Entry::SetCluster(..) | Entry::Flush(_) => 0,
            Entry::Route(_) | Entry::ClusterChange(_) | Entry::Request(_) => 1,
        }
    }
}

impl Audit {
    /// Spawns the writer thread. An unwritable file raises an alarm rather than failing startup.
    ///
    /// # Errors
    ///
    /// Returns an error if the thread can't be spawned.
    pub(crate) fn start(path: PathBuf, failures: Arc<TaskFailures>) -> io::Result<Audit> {
        let (queue, entries) = channel();
        let shared = Arc::new(Shared {
            path,
            queued_lines: AtomicUsize::new(0),
            dropped: AtomicU64::new(0),
            dropped_total: AtomicU64::new(0),
            io_started_at: Mutex::default(),
            problem: Mutex::default(),
        });

        let mut writer = Writer {
            shared: Arc::clone(&shared),
            cluster: 0,
            requests: RequestAggregator::default(),
            instance_lines: InstanceLineLimiter::default(),
            buffer: Vec::new(),
            failed_at: None,
        };
        thread::Builder::new()
            .name("trimtab-audit".to_owned())
            .spawn(move || failures.restart_on_panic("audit", || writer.run(&entries)))?;

        Ok(Audit(Some(Arc::new(Inner {
            queue,
            shared,
            queued_revision: Mutex::default(),
        }))))
    }

    /// Resumes logging after the latest change that the file contains for `cluster`.
    pub(crate) async fn continue_cluster(&self, cluster: u64) {
        let Some(inner) = &self.0 else { return };
        let (sender, latest) = oneshot::channel();
        inner.send(Entry::SetCluster(cluster, sender));
        if let Ok(Ok(latest)) = timeout(BLOCKED_AFTER, latest).await {
            *inner.queued_revision.lock() = latest;
        }
    }

    /// Waits up to [`BLOCKED_AFTER`] for queued lines to be written.
    pub(crate) async fn flush(&self) {
        let Some(inner) = &self.0 else { return };
        let (sender, flushed) = oneshot::channel();
        inner.send(Entry::Flush(sender));
        if timeout(BLOCKED_AFTER, flushed).await.is_err() {
            tracing::warn!("timed out flushing the audit log; the most recent lines are lost");
        }
    }

    /// Logs the changes in `events`, skipping any that were already queued.
    pub(crate) fn log_applied(&self, registry: &Registry, events: &[Event]) {
        self.queue_new_changes(registry, || {
            let changes = events.iter().filter_map(|event| match event {
                Event::RouteChanged(change) => Some(Entry::Route(Arc::clone(change))),
                Event::ClusterChanged(change) => Some(Entry::ClusterChange(Arc::clone(change))),
                Event::InstancesChanged(change) => Some(Entry::Instances(Arc::clone(change))),
                _ => None,
            });
            changes.collect()
        });
    }

    /// Logs the changes in a snapshot, skipping any that were already queued. Snapshots don't
    /// record instance changes.
    pub(crate) fn log_restored(&self, registry: &Registry) {
        self.queue_new_changes(registry, || {
            let services = registry.services().flat_map(|service| {
                let changes = service.history().chain(service.other_changes());
                changes.cloned().map(Entry::Route)
            });
            let cluster = registry
                .cluster_changes()
                .cloned()
                .map(Entry::ClusterChange);
            let mut changes: Vec<Entry> = cluster.chain(services).collect();
            changes.sort_by_key(Entry::revision);
            changes
        });
    }

    /// Queues the `changes` that are newer than the last queued revision.
    fn queue_new_changes(&self, registry: &Registry, changes: impl FnOnce() -> Vec<Entry>) {
        let Some(inner) = &self.0 else { return };

        // If we don't know the last revision in the file, skip everything applied so far and only
        // log later changes. `queued_revision` never decreases, so replaying the Raft log doesn't
        // produce duplicate lines.
        let applied = registry.applied().revision();
        let mut queued_revision = inner.queued_revision.lock();
        let last_queued = queued_revision.unwrap_or(applied);
        *queued_revision = Some(applied.max(last_queued));

        for entry in changes() {
            if entry.revision() > last_queued {
                inner.send(entry);
            }
        }
    }

    /// Logs a request. A client's repeated requests are aggregated into one line per minute.
    pub(crate) fn log_request(&self, request: impl FnOnce() -> ClientRequest) {
        if let Some(inner) = &self.0 {
            inner.send(Entry::Request(request()));
        }
    }

    /// Returns the reason the file is currently unwritable, if any.
    pub(crate) fn problem(&self) -> Option<String> {
        let shared = &self.0.as_ref()?.shared;
        let waited = shared.io_started_at.lock().map(|since| since.elapsed());
        match waited.filter(|waited| *waited >= BLOCKED_AFTER) {
            Some(waited) => {
                let path = shared.path.display();
                let seconds = waited.as_secs();
                Some(format!("{path}: I/O has been blocked for {seconds} s"))
            }
            None => shared.problem.lock().clone(),
        }
    }

    /// Returns the number of lines dropped since startup.
    pub(crate) fn dropped_lines(&self) -> u64 {
        self.0.as_ref().map_or(0, |inner| {
            inner.shared.dropped_total.load(Ordering::Relaxed)
        })
    }
}

impl Inner {
    fn send(&self, entry: Entry) {
        let lines = entry.lines();
        let queued_lines = &self.shared.queued_lines;
        // Drop lines when the queue is full so that senders never block on the disk. `SetCluster`
        // and `Flush` entries are never dropped, because their senders wait for a reply.
        if lines > 0 && queued_lines.load(Ordering::Relaxed) + lines > QUEUE_MAX {
            self.shared.drop_lines(lines);
            return;
        }

        queued_lines.fetch_add(lines, Ordering::Relaxed);
        // Sending only fails once the writer has stopped, at process exit.
        let _ = self.queue.send(entry);
    }
}

impl Shared {
    fn drop_lines(&self, count: usize) {
        self.dropped.fetch_add(count as u64, Ordering::Relaxed);
        self.dropped_total
            .fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Runs a file operation, recording its start time so that [`Audit::problem`] can detect a
    /// hang.
    fn with_file<T>(&self, operation: impl FnOnce(&Path) -> T) -> T {
        *self.io_started_at.lock() = Some(Instant::now());
        let result = operation(&self.path);
        *self.io_started_at.lock() = None;
        result
    }
}

/// State owned by the writer thread.
struct Writer {
    shared: Arc<Shared>,
    cluster: u64,
    requests: RequestAggregator,
    instance_lines: InstanceLineLimiter,
    /// Encoded lines waiting to be written.
    buffer: Vec<u8>,
    /// The time of the last write, if it failed.
    failed_at: Option<Instant>,
}

impl Writer {
    /// Writes entries until every [`Audit`] handle has been dropped.
    fn run(&mut self, entries: &Receiver<Entry>) {
        loop {
            let next = entries.recv_timeout(WAKE_INTERVAL);
            let is_closed = matches!(next, Err(RecvTimeoutError::Disconnected));
            let now = Instant::now();

            for entry in next.into_iter().chain(entries.try_iter()) {
                let lines = entry.lines();
                self.handle_entry(entry, now);
                self.shared.queued_lines.fetch_sub(lines, Ordering::Relaxed);
                if self.buffer.len() >= WRITE_THRESHOLD_BYTES {
                    break;
                }
            }

            for (request, count) in self.requests.take_due(now) {
                self.push(Line::request(&request, count));
            }

            self.write(now);
            if is_closed {
                return;
            }
        }
    }

    fn handle_entry(&mut self, entry: Entry, now: Instant) {
        match entry {
            Entry::SetCluster(cluster, reply) => {
                self.cluster = cluster;
                let latest = self
                    .shared
                    .with_file(|path| read_latest_revision(path, cluster));
                // The receiver is gone if startup timed out waiting for this reply.
                let _ = reply.send(latest);
            }
            Entry::Flush(done) => {
                self.write(now);
                drop(done);
            }
            Entry::Route(change) => self.push(Line::route(&change, self.cluster)),
            Entry::ClusterChange(change) => self.push(Line::change(&change, self.cluster)),
            Entry::Instances(change) => {
                for instance in &change.instances {
                    let identity = instance.registered_by();
                    if self.instance_lines.try_acquire(identity.as_str(), now) {
                        self.push(Line::instance(&change, instance, self.cluster))
                    } else {
                        self.shared.drop_lines(1)
                    }
                }
            }
            Entry::Request(request) => match self.requests.record(&request, now) {
                RecordOutcome::NeedsLine => self.push(Line::request(&request, 1)),
                RecordOutcome::Aggregated => {}
                RecordOutcome::Dropped => self.shared.drop_lines(1),
            },
        }
    }

    fn push(&mut self, mut line: Line) {
        if self.buffer.len() >= BUFFER_BYTES_MAX {
            self.shared.drop_lines(1);
            return;
        }

        line.dropped = self.shared.dropped.swap(0, Ordering::Relaxed);
        // Serializing strings and numbers into a `Vec` can't fail.
        let _ = serde_json::to_writer(&mut self.buffer, &line);
        self.buffer.push(b'\n');
    }

    fn write(&mut self, now: Instant) {
        let is_recent = |failed_at| now.duration_since(failed_at) < WAKE_INTERVAL;
        if self.buffer.is_empty() || self.failed_at.is_some_and(is_recent) {
            return;
        }

        let path = &self.shared.path;
        let problem = match self.shared.with_file(|path| append(path, &self.buffer)) {
            Ok(()) => {
                self.buffer.clear();
                None
            }
            Err(error) => Some(format!("{}: {error}", path.display())),
        };
        self.failed_at = problem.as_ref().map(|_| now);

        // Writes are retried every second, so only log the first failure in a row.
        let mut last_problem = self.shared.problem.lock();
        if let (None, Some(problem)) = (&*last_problem, &problem) {
            tracing::warn!(
                problem,
                "failed to write the audit log; changes are still accepted"
            );
        }
        *last_problem = problem;
    }
}

/// Appends `bytes` to the file, undoing any partial write on failure.
fn append(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.append(true).create(true);
    #[cfg(unix)]
    {
        use std::os::unix::fs::OpenOptionsExt as _;
        // The log contains identities and addresses, so it isn't world-readable. Group access is
        // for log collectors.
        options.mode(0o640);
        // Without `O_NONBLOCK`, opening a named pipe that has no reader would hang instead of
        // returning an error.
        options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    }

    let mut file = options.open(path)?;
    #[cfg(unix)]
    fcntl_setfl(&file, OFlags::APPEND)?;

    let length = file.metadata()?.len();
    file.write_all(bytes).inspect_err(|_| {
        // Discard the partial write, since the retry rewrites the whole buffer. Truncation only
        // fails if the path isn't a regular file.
        let _ = file.set_len(length);
    })
}

/// Scans the file's tail for the latest revision logged for `cluster`.
fn read_latest_revision(path: &Path, cluster: u64) -> Option<Revision> {
    #[derive(Deserialize)]
    struct ChangeLine {
        cluster: String,
        revision: u64,
    }

    // Only read regular files, since opening a named pipe would block.
    let length = fs::metadata(path).ok().filter(Metadata::is_file)?.len();
    let mut file = File::open(path).ok()?;
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))
        .ok()?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail).ok()?;

    let lines = tail.split(|byte| *byte == b'\n').rev();
    let mut changes = lines.filter_map(|line| serde_json::from_slice::<ChangeLine>(line).ok());
    let latest = changes.find(|line| line.cluster == format!("{cluster:016x}"))?;
    Some(Revision(latest.revision))
}
