//! The Raft thread's main loop, which drains the input queue, generates ticks and publishes status.

use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::watch;

use super::error::FatalError;
use super::snapshot::SnapshotTask;
use super::status::ConsensusStatus;
use super::ticker::Ticker;
use crate::raft::apply_listener::ApplyListener;
use crate::raft::ready_handler::ReadyHandler;
use crate::raft::request::Input;
use crate::raft::storage::store::Storage;
use crate::raft::transport::stream::PeerStreams;

/// State shared between the Raft thread and its handles.
#[derive(Debug)]
pub(super) struct Shared {
    /// Tracks when the last round completed.
    pub(super) stall_detector: StallDetector,
    /// Number of peer messages dropped because the queue was full.
    pub(super) dropped_messages: AtomicU64,
    /// Total weight of queued client requests.
    pub(super) queued_client_weight: AtomicUsize,
    /// Whether the last handle was dropped.
    pub(super) is_abandoned: AtomicBool,
}

impl Shared {
    pub(super) fn new(stall_limit: Duration) -> Self {
        Self {
            stall_detector: StallDetector::new(stall_limit),
            dropped_messages: AtomicU64::default(),
            queued_client_weight: AtomicUsize::default(),
            is_abandoned: AtomicBool::default(),
        }
    }
}

/// Detects when the Raft thread stalls because of a paused process or a hung disk.
///
/// After a pause, other threads may resume before the Raft thread has reported the stall. They
/// therefore query this detector directly.
#[derive(Debug)]
pub(super) struct StallDetector {
    started: Instant,
    /// Milliseconds from `started` to the end of the last round.
    last_round_ms: AtomicU64,
    /// How long without a completed round before the thread is considered stalled.
    stall_limit: Duration,
}

impl StallDetector {
    fn new(stall_limit: Duration) -> Self {
        Self {
            started: Instant::now(),
            last_round_ms: AtomicU64::new(0),
            stall_limit,
        }
    }

    fn record_round(&self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.started);
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        self.last_round_ms.store(elapsed_ms, Ordering::Release);
    }

    /// Returns whether the last round completed at least `stall_limit` before `now`.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.since_last_round(now) >= self.stall_limit
    }

    pub(super) fn since_last_round(&self, now: Instant) -> Duration {
        let last = self.started + Duration::from_millis(self.last_round_ms.load(Ordering::Acquire));
        now.saturating_duration_since(last)
    }
}

/// State owned by the Raft thread.
pub(super) struct RaftLoop<O> {
    pub(super) ready_handler: ReadyHandler<Storage, O, PeerStreams>,
    pub(super) inputs: Receiver<Input>,
    /// Sends tasks to the thread that encodes, writes and reads snapshots.
    pub(super) snapshots: SyncSender<SnapshotTask>,
    pub(super) snapshot_thread: JoinHandle<()>,
    pub(super) status: watch::Sender<ConsensusStatus>,
    pub(super) shared: Arc<Shared>,
    pub(super) ticker: Ticker,
}

impl<O: ApplyListener> RaftLoop<O> {
    /// Runs until shutdown or a fatal error.
    pub(super) fn run(&mut self) -> Result<(), FatalError> {
        self.ready_handler.run_round([], 0)?;
        self.publish();
        self.shared.stall_detector.record_round(Instant::now());

        loop {
            let wait = self.ticker.time_until_next_tick(Instant::now());
            let first = match self.inputs.recv_timeout(wait) {
                Ok(input) => Some(input),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            self.run_round(first)?;

            // The process can be paused at any point, so `is_stalled` and `record_round` must share
            // one timestamp. With separate clock reads, a pause between them would go undetected.
            let now = Instant::now();
            if self.shared.stall_detector.is_stalled(now) {
                self.ready_handler.report_stall();
                self.ready_handler.run_round([], 0)?;
            }
            self.publish();
            self.shared.stall_detector.record_round(now);

            // The snapshot thread only exits early if it panics. Treat that as fatal, since the
            // replica would otherwise never take another snapshot and its log would grow without
            // bound.
            if self.snapshot_thread.is_finished() {
                return Err(FatalError::Panicked(
                    "the snapshot thread exited unexpectedly".to_owned(),
                ));
            }

            if self.shared.is_abandoned.load(Ordering::Relaxed) {
                return Ok(());
            }
            if self.ready_handler.is_done() && !self.ready_handler.is_snapshot_task_running() {
                return self.take_final_snapshot();
            }
            if let Some(task) = self.ready_handler.due_snapshot_task() {
                self.start_snapshot_task(task)?;
            }
        }
    }

    /// Snapshots all applied entries on shutdown, because the next process may be a newer release
    /// that would replay them differently.
    fn take_final_snapshot(&mut self) -> Result<(), FatalError> {
        match self.ready_handler.final_snapshot_task() {
            Some(task) => self
                .ready_handler
                .run_round([Input::Snapshot(task.run())], 0),
            None => Ok(()),
        }
    }

    fn run_round(&mut self, first: Option<Input>) -> Result<(), FatalError> {
        // A receive timeout means that the queue was empty, so this round only processes ticks.
        let queue = &self.inputs;
        let has_input = first.is_some();
        let rest = iter::from_fn(|| {
            if has_input {
                queue.try_recv().ok()
            } else {
                None
            }
        });
        // Dequeue lazily, so that inputs that don't fit in this round stay in the queue. Each input
        // frees its share of the queue's capacity as it's dequeued.
        let inputs = first.into_iter().chain(rest).inspect(|input| {
            let queued_weight = &self.shared.queued_client_weight;
            queued_weight.fetch_sub(input.weight(), Ordering::Relaxed);
        });

        let ticks = self.ticker.take_due(Instant::now());
        self.ready_handler.run_round(inputs, ticks)
    }

    /// Hands a task to the snapshot thread, or runs it inline if that thread has exited or its
    /// queue is full.
    fn start_snapshot_task(&mut self, task: SnapshotTask) -> Result<(), FatalError> {
        match self.snapshots.try_send(task) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(task) | TrySendError::Disconnected(task)) => self
                .ready_handler
                .run_round([Input::Snapshot(task.run())], 0),
        }
    }

    fn publish(&self) {
        let mut status = ConsensusStatus {
            dropped_messages: self.shared.dropped_messages.load(Ordering::Relaxed),
            ..self.ready_handler.status()
        };
        self.status.send_if_modified(|last| {
            status.snapshot_time = if status.snapshot_index == last.snapshot_index {
                last.snapshot_time
            } else {
                Some(SystemTime::now())
            };
            let is_new = *last != status;
            *last = status;
            is_new
        });
    }
}
