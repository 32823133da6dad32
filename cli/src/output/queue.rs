//! Queues for stdout and stderr, for commands whose work must continue while a pipe is full or a
//! terminal is stopped.
//!
//! A thread for each stream writes the lines. Lines that do not fit in the queue, or that the
//! stream refuses, are dropped and counted. A later line reports how many were dropped.
//!
//! `tracing-appender` does not fit: it limits lines and not bytes, and prints to stdout when its
//! flush times out.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};
use std::{mem, thread};

use parking_lot::{Condvar, Mutex, MutexGuard};
use serde_json::json;

/// The maximum size of the lines that wait for the thread.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// How long the process waits for its last lines when it ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) static STDOUT: OnceLock<Arc<Queue>> = OnceLock::new();
pub(super) static STDERR: OnceLock<Arc<Queue>> = OnceLock::new();

static DROPPED: LazyLock<Arc<AtomicU64>> = LazyLock::new(Arc::default);

/// From now on, no line of this process waits for stdout or stderr. Call it once. `is_json` selects
/// the format of the line that reports dropped lines.
///
/// # Errors
/// The system allows no more threads.
pub(crate) fn start(is_json: bool) -> io::Result<()> {
    let _ = STDOUT.set(Queue::start(anstream::stdout(), is_json)?);
    let _ = STDERR.set(Queue::start(anstream::stderr(), is_json)?);
    Ok(())
}

/// Waits until the queued lines are written, for a limited time. Call it before the process ends.
pub(crate) fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    for queue in [STDERR.get(), STDOUT.get()].into_iter().flatten() {
        queue.flush(deadline);
    }
}

/// The counter of all lines that this process has dropped.
pub(crate) fn dropped_lines() -> Arc<AtomicU64> {
    Arc::clone(&DROPPED)
}

/// The lines that wait for one stream.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    batch: Batch,
    /// Whether the thread has a batch that it has not written completely.
    is_writing: bool,
}

#[derive(Debug, Default)]
struct Batch {
    lines: Vec<Vec<u8>>,
    bytes: usize,
    /// The number of lines that came when the batch was full.
    dropped: u64,
}

impl Queue {
    fn start(stream: impl Write + Send + 'static, is_json: bool) -> io::Result<Arc<Queue>> {
        let queue = Arc::new(Queue::default());
        let shared = Arc::clone(&queue);
        thread::Builder::new()
            .name("trimtab-output".to_owned())
            .spawn(move || shared.write_to(stream, is_json))?;
        Ok(queue)
    }

    /// Queues a line, or drops it if the queue is full.
    pub(super) fn push(&self, line: &[u8]) {
        let batch = &mut self.lock().batch;
        if batch.bytes >= QUEUED_BYTES_MAX {
            batch.dropped += 1;
            DROPPED.fetch_add(1, Ordering::Relaxed);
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

    /// Runs until the process ends.
    fn write_to(&self, mut stream: impl Write, is_json: bool) {
        // Each line is written with one call, so that other writers of the same pipe cannot split
        // the line.
        let mut write = |line: &[u8]| stream.write_all(line).and_then(|()| stream.flush());
        let mut unreported = 0;
        loop {
            let batch = self.next_batch();
            unreported += batch.dropped;
            for line in batch.lines {
                if write(&line).is_err() {
                    unreported += 1;
                    DROPPED.fetch_add(1, Ordering::Relaxed);
                }
            }
            if unreported > 0 && write(dropped_line(unreported, is_json).as_bytes()).is_ok() {
                unreported = 0;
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

fn dropped_line(count: u64, is_json: bool) -> String {
    let warning = format!("this output was blocked or failed; lines dropped: {count}");
    if is_json {
        format!("{}\n", json!({ "warning": warning, "dropped": count }))
    } else {
        format!("warning: {warning}\n")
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
        let queue = Queue::start(writer, true).unwrap();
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
