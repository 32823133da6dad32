//! Non-blocking stdout and stderr, for commands that must keep running when a pipe is full or a
//! terminal is paused.
//!
//! Each stream has a bounded queue and a writer thread. Lines are dropped if the queue is full or
//! the write fails, and a warning reports the count once the stream recovers.
//!
//! `tracing-appender` isn't suitable because it bounds its queue by lines rather than bytes, and
//! prints to stdout when a flush times out.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};
use std::{mem, thread};

use parking_lot::{Condvar, Mutex, MutexGuard};
use serde_json::json;

use crate::output::Format;

/// Queue size at which new lines are dropped.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// How long to wait for queued output on exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) static STDOUT: OnceLock<Arc<Queue>> = OnceLock::new();
pub(super) static STDERR: OnceLock<Arc<Queue>> = OnceLock::new();

static DROPPED_LINES: LazyLock<Arc<AtomicU64>> = LazyLock::new(Arc::default);

/// Makes all subsequent output non-blocking. Must be called at most once.
///
/// `format` applies to the warning about dropped lines.
///
/// # Errors
/// Fails if a writer thread can't be spawned.
pub(crate) fn start(format: Format) -> io::Result<()> {
    let _ = STDOUT.set(Queue::start(anstream::stdout(), format)?);
    let _ = STDERR.set(Queue::start(anstream::stderr(), format)?);
    Ok(())
}

/// Waits up to [`FLUSH_TIMEOUT`] for queued lines to be written. Call this before exiting.
pub(crate) fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    for queue in [STDERR.get(), STDOUT.get()].into_iter().flatten() {
        queue.flush(deadline);
    }
}

/// Returns the process-wide counter of dropped lines.
pub(crate) fn dropped_lines() -> Arc<AtomicU64> {
    Arc::clone(&DROPPED_LINES)
}

/// Pending output for one stream.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    batch: Batch,
    /// Whether the writer thread is partway through a batch.
    is_writing: bool,
}

#[derive(Debug, Default)]
struct Batch {
    lines: Vec<Vec<u8>>,
    bytes: usize,
    /// Number of lines dropped because the batch was full.
    dropped: u64,
}

impl Queue {
    fn start(stream: impl Write + Send + 'static, format: Format) -> io::Result<Arc<Queue>> {
        let queue = Arc::new(Queue::default());
        let shared = Arc::clone(&queue);
        thread::Builder::new()
            .name("trimtab-output".to_owned())
            .spawn(move || shared.write_to(stream, format))?;
        Ok(queue)
    }

    /// Queues a line, or drops it if the queue is full.
    pub(super) fn push(&self, line: &[u8]) {
        let batch = &mut self.lock().batch;
        if batch.bytes >= QUEUED_BYTES_MAX {
            batch.dropped += 1;
            DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
            return;
        }
        batch.bytes += line.len();
        batch.lines.push(line.to_vec());
        self.changed.notify_all();
    }

    fn flush(&self, deadline: Instant) {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let is_busy = |state: &mut State| state.is_writing || !state.batch.lines.is_empty();
        self.changed
            .wait_while_for(&mut self.lock(), is_busy, timeout);
    }

    /// Writes queued lines to `stream`. Never returns.
    fn write_to(&self, mut stream: impl Write, format: Format) {
        // Write each line in a single call, so it doesn't interleave with other writers on the same
        // pipe.
        let mut write = |line: &[u8]| stream.write_all(line).and_then(|()| stream.flush());
        let mut unreported_drops = 0;
        loop {
            let batch = self.next_batch();
            unreported_drops += batch.dropped;
            for line in batch.lines {
                if write(&line).is_err() {
                    unreported_drops += 1;
                    DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
                }
            }
            if unreported_drops > 0
                && write(format_drop_warning(unreported_drops, format).as_bytes()).is_ok()
            {
                unreported_drops = 0;
            }
        }
    }

    /// Marks the last batch as written, and waits for the next one.
    fn next_batch(&self) -> Batch {
        let mut state = self.lock();
        state.is_writing = false;
        self.changed.notify_all();
        self.changed
            .wait_while(&mut state, |state| state.batch.lines.is_empty());
        state.is_writing = true;
        mem::take(&mut state.batch)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

fn format_drop_warning(count: u64, format: Format) -> String {
    let warning = format!("output was blocked or unwritable; lines dropped: {count}");
    match format {
        Format::Table => format!("warning: {warning}\n"),
        Format::Json => format!("{}\n", json!({ "warning": warning, "dropped": count })),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn each_line_for_a_blocked_stream_is_written_or_counted() {
        const LINES: u64 = 10_000;
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer, Format::Json).unwrap();
        let line = format!("{}\n", json!({ "text": "x".repeat(1_000) }));
        for _ in 0..LINES {
            queue.push(line.as_bytes());
        }
        queue.flush(Instant::now() + Duration::from_millis(10));

        let mut lines = BufReader::new(reader).lines();
        let (mut written, mut dropped) = (0, 0);
        while written + dropped < LINES {
            let line = lines.next().unwrap().unwrap();
            let line: serde_json::Value = serde_json::from_str(&line).unwrap();
            match line["dropped"].as_u64() {
                Some(count) => dropped += count,
                None => written += 1,
            }
        }
        assert_eq!(written + dropped, LINES);
        assert!(written > 1_000 && dropped > 7_000, "{written}, {dropped}");
    }
}
