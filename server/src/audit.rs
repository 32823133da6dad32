//! The audit file: a JSON line for each change, each request of an operator, and each refusal
//! because of an identity.
//!
//! Only one thread uses the file, so neither Raft nor requests wait for the disk. It opens the file
//! for each write. So the file can be moved or removed at any time.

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
use self::requests::{AddOutcome, InstanceLineLimiter, RequestAggregator};
use crate::tasks::TaskFailures;

mod line;
mod requests;

pub(crate) use self::requests::ClientRequest;

/// Maximum number of lines that wait for the thread.
const QUEUE_MAX: usize = 100_000;

/// Maximum size of the lines that wait for a file that cannot be written.
const BUFFER_BYTES_MAX: usize = 8 << 20;

/// Size of the lines that are written at once, in bytes. One change can add 2 MB.
const WRITE_BYTES: usize = 1 << 20;

/// How often the thread tries again after a failure, and looks for requests to sum up.
const INTERVAL: Duration = Duration::from_secs(1);

/// The file counts as blocked after this time. The start and the end of a replica wait no longer
/// for it.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);

/// The number of bytes at the end of the file that are searched for the newest change after a
/// restart. It is large, because refused requests can fill megabytes after that change.
const TAIL_BYTES: u64 = 16 << 20;

/// The handle of the audit file. Clones write to the same file. The default writes nothing.
#[derive(Clone, Debug, Default)]
pub struct Audit(Option<Arc<Inner>>);

#[derive(Debug)]
struct Inner {
    queue: Sender<Entry>,
    shared: Arc<Shared>,
    /// The revision up to which changes were queued. `None`: not known yet.
    queued_revision: Mutex<Option<Revision>>,
}

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    /// Lines that wait for the thread.
    queued: AtomicUsize,
    /// Lines that were dropped since the last one that was written.
    dropped: AtomicU64,
    /// Lines that were dropped since the start.
    dropped_total: AtomicU64,
    /// Since when the thread waits for the file.
    io_started_at: Mutex<Option<Instant>>,
    /// Why the file cannot be written.
    problem: Mutex<Option<String>>,
}

#[derive(Debug)]
enum Entry {
    /// Names the cluster to which the next changes belong. The thread answers with the newest
    /// revision of that cluster in the file.
    Cluster(u64, oneshot::Sender<Option<Revision>>),
    /// A request to flush. The thread drops the sender when it has tried to write all earlier
    /// lines.
    Flush(oneshot::Sender<()>),
    Route(Arc<RouteChange>),
    Change(Arc<ClusterChange>),
    Instances(Arc<InstanceChange>),
    Request(ClientRequest),
}

impl Entry {
    fn revision(&self) -> Revision {
        match self {
            Entry::Route(change) => change.revision,
            Entry::Change(change) => change.revision,
            Entry::Instances(change) => change.revision,
            Entry::Cluster(..) | Entry::Flush(_) | Entry::Request(_) => Revision::default(),
        }
    }

    /// The maximum number of lines that the entry adds to the file.
    fn lines(&self) -> usize {
        match self {
            Entry::Instances(change) => change.instances.len(),
            Entry::Cluster(..) | Entry::Flush(_) => 0,
            _ => 1,
        }
    }
}

impl Audit {
    /// Starts the thread. If the file cannot be written, the cluster has an alarm.
    ///
    /// # Errors
    /// The system allows no more threads.
    pub(crate) fn start(path: PathBuf, failures: Arc<TaskFailures>) -> io::Result<Audit> {
        let (queue, entries) = channel();
        let shared = Arc::new(Shared {
            path,
            queued: AtomicUsize::new(0),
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

    /// Continues after the newest change of this cluster that the file has.
    pub(crate) async fn continue_cluster(&self, cluster: u64) {
        let Some(inner) = &self.0 else { return };
        let (sender, newest) = oneshot::channel();
        inner.send(Entry::Cluster(cluster, sender));
        if let Ok(Ok(newest)) = timeout(BLOCKED_AFTER, newest).await {
            *inner.queued_revision.lock() = newest;
        }
    }

    /// Waits until the queued lines are written, for a limited time.
    pub(crate) async fn flush(&self) {
        let Some(inner) = &self.0 else { return };
        let (sender, flushed) = oneshot::channel();
        inner.send(Entry::Flush(sender));
        if timeout(BLOCKED_AFTER, flushed).await.is_err() {
            tracing::warn!("the audit file is blocked; its last lines are lost");
        }
    }

    /// Queues a line for each change among `events` that was not queued before.
    pub(crate) fn applied(&self, registry: &Registry, events: &[Event]) {
        self.queue_new_changes(registry, || {
            let changes = events.iter().filter_map(|event| match event {
                Event::RouteChanged(change) => Some(Entry::Route(Arc::clone(change))),
                Event::ClusterChanged(change) => Some(Entry::Change(Arc::clone(change))),
                Event::InstancesChanged(change) => Some(Entry::Instances(Arc::clone(change))),
                _ => None,
            });
            changes.collect()
        });
    }

    /// Queues a line for each change in a snapshot that was not queued before. A snapshot has no
    /// changes of instances.
    pub(crate) fn restored(&self, registry: &Registry) {
        self.queue_new_changes(registry, || {
            let services = registry.services().flat_map(|service| {
                let changes = service.history().chain(service.other_changes());
                changes.cloned().map(Entry::Route)
            });
            let cluster = registry.cluster_changes().cloned().map(Entry::Change);
            let mut changes: Vec<Entry> = cluster.chain(services).collect();
            changes.sort_by_key(Entry::revision);
            changes
        });
    }

    /// Queues those of `changes` that are newer than the last queued revision.
    fn queue_new_changes(&self, registry: &Registry, changes: impl FnOnce() -> Vec<Entry>) {
        let Some(inner) = &self.0 else { return };

        // If it is not known where the file ends, only changes after this call are written. The
        // revision never decreases, so a change that is applied again gets no second line.
        let applied = registry.applied().revision();
        let mut queued_revision = inner.queued_revision.lock();
        let before = queued_revision.unwrap_or(applied);
        *queued_revision = Some(applied.max(before));

        for entry in changes() {
            if entry.revision() > before {
                inner.send(entry);
            }
        }
    }

    /// Writes a request, at most once a minute for each client.
    pub(crate) fn request(&self, request: impl FnOnce() -> ClientRequest) {
        if let Some(inner) = &self.0 {
            inner.send(Entry::Request(request()));
        }
    }

    /// Why the file cannot be written.
    pub(crate) fn problem(&self) -> Option<String> {
        let shared = &self.0.as_ref()?.shared;
        let waited = shared.io_started_at.lock().map(|since| since.elapsed());
        match waited.filter(|waited| *waited >= BLOCKED_AFTER) {
            Some(waited) => {
                let path = shared.path.display();
                let seconds = waited.as_secs();
                Some(format!("{path}: it has been blocked for {seconds} s"))
            }
            None => shared.problem.lock().clone(),
        }
    }

    /// The number of lines that were dropped since the start.
    pub(crate) fn dropped_lines(&self) -> u64 {
        self.0.as_ref().map_or(0, |inner| {
            inner.shared.dropped_total.load(Ordering::Relaxed)
        })
    }
}

impl Inner {
    fn send(&self, entry: Entry) {
        let lines = entry.lines();
        let queued = &self.shared.queued;
        // A full queue drops lines, so that the sender never waits for the disk. Entries without
        // lines always pass, because their senders wait for an answer.
        if lines > 0 && queued.load(Ordering::Relaxed) + lines > QUEUE_MAX {
            self.shared.drop_lines(lines);
            return;
        }

        queued.fetch_add(lines, Ordering::Relaxed);
        // Sending fails only if the thread has ended, which happens when the process ends.
        let _ = self.queue.send(entry);
    }
}

impl Shared {
    fn drop_lines(&self, count: usize) {
        self.dropped.fetch_add(count as u64, Ordering::Relaxed);
        self.dropped_total
            .fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Runs an operation on the file, and records when it began. So [`Audit::problem`] can report
    /// an operation that blocks.
    fn with_file<T>(&self, operation: impl FnOnce(&Path) -> T) -> T {
        *self.io_started_at.lock() = Some(Instant::now());
        let result = operation(&self.path);
        *self.io_started_at.lock() = None;
        result
    }
}

/// The state of the thread.
struct Writer {
    shared: Arc<Shared>,
    cluster: u64,
    requests: RequestAggregator,
    instance_lines: InstanceLineLimiter,
    /// Lines that are not in the file yet.
    buffer: Vec<u8>,
    /// When the file could not be written, if the last attempt failed.
    failed_at: Option<Instant>,
}

impl Writer {
    /// Runs until the replica has stopped.
    fn run(&mut self, entries: &Receiver<Entry>) {
        loop {
            let next = entries.recv_timeout(INTERVAL);
            let is_closed = matches!(next, Err(RecvTimeoutError::Disconnected));
            let now = Instant::now();

            for entry in next.into_iter().chain(entries.try_iter()) {
                let lines = entry.lines();
                self.add(entry, now);
                self.shared.queued.fetch_sub(lines, Ordering::Relaxed);
                if self.buffer.len() >= WRITE_BYTES {
                    break;
                }
            }

            for (request, count) in self.requests.due(now) {
                self.push(Line::request(&request, count));
            }

            self.write(now);
            if is_closed {
                return;
            }
        }
    }

    fn add(&mut self, entry: Entry, now: Instant) {
        match entry {
            Entry::Cluster(cluster, reply) => {
                self.cluster = cluster;
                let newest = self.shared.with_file(|path| newest_revision(path, cluster));
                // Sending fails if the replica has stopped waiting, and started without the answer.
                let _ = reply.send(newest);
            }
            Entry::Flush(done) => {
                self.write(now);
                drop(done);
            }
            Entry::Route(change) => self.push(Line::route(&change, self.cluster)),
            Entry::Change(change) => self.push(Line::change(&change, self.cluster)),
            Entry::Instances(change) => {
                for instance in &change.instances {
                    let identity = instance.registered_by();
                    if self.instance_lines.allows(identity.as_str(), now) {
                        self.push(Line::instance(&change, instance, self.cluster))
                    } else {
                        self.shared.drop_lines(1)
                    }
                }
            }
            Entry::Request(request) => match self.requests.add(&request, now) {
                AddOutcome::NeedsLine => self.push(Line::request(&request, 1)),
                AddOutcome::Aggregated => {}
                AddOutcome::Dropped => self.shared.drop_lines(1),
            },
        }
    }

    fn push(&mut self, mut line: Line) {
        if self.buffer.len() >= BUFFER_BYTES_MAX {
            self.shared.drop_lines(1);
            return;
        }

        line.dropped = self.shared.dropped.swap(0, Ordering::Relaxed);
        // Cannot fail: the line has only texts and numbers, and a `Vec` grows.
        let _ = serde_json::to_writer(&mut self.buffer, &line);
        self.buffer.push(b'\n');
    }

    fn write(&mut self, now: Instant) {
        let is_recent = |failed_at| now.duration_since(failed_at) < INTERVAL;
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

        // Only the first of consecutive failures is logged, because the write is tried each second.
        let mut before = self.shared.problem.lock();
        if let (None, Some(problem)) = (&*before, &problem) {
            tracing::warn!(problem, "cannot write the audit file; changes continue");
        }
        *before = problem;
    }
}

/// Appends all bytes or none.
fn append(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.append(true).create(true);
    #[cfg(unix)]
    {
        use std::os::unix::fs::OpenOptionsExt as _;
        // The file has all identities and addresses. Tools that collect logs often run in the group
        // of the owner.
        options.mode(0o640);
        // Otherwise a named pipe without a reader blocks forever, and no alarm says so.
        options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    }

    let mut file = options.open(path)?;
    #[cfg(unix)]
    fcntl_setfl(&file, OFlags::APPEND)?;

    let length = file.metadata()?.len();
    file.write_all(bytes).inspect_err(|_| {
        // Removes the part that was written, because the next attempt writes all bytes again. This
        // fails only if the path is no longer a regular file.
        let _ = file.set_len(length);
    })
}

/// The revision of the newest change of a cluster at the end of the file.
fn newest_revision(path: &Path, cluster: u64) -> Option<Revision> {
    #[derive(Deserialize)]
    struct ChangeLine {
        cluster: String,
        revision: u64,
    }

    // Only a regular file is read, because opening a named pipe would block.
    let length = fs::metadata(path).ok().filter(Metadata::is_file)?.len();
    let mut file = File::open(path).ok()?;
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))
        .ok()?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail).ok()?;

    let lines = tail.split(|byte| *byte == b'\n').rev();
    let mut changes = lines.filter_map(|line| serde_json::from_slice::<ChangeLine>(line).ok());
    let newest = changes.find(|line| line.cluster == format!("{cluster:016x}"))?;
    Some(Revision(newest.revision))
}
