//! Detects stalls of this machine: the virtual machine is paused, or the machine is too busy to run
//! this process.

use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, micros};

/// The time between two wake-ups of the thread that detects stalls.
const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// If the time between two wake-ups is longer than this, it counts as a stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);

static STALLS: Mutex<Vec<(u64, u64)>> = Mutex::new(Vec::new());

/// Starts a thread that records stalls until the process ends.
pub(crate) fn watch() {
    std::thread::spawn(|| {
        let mut last = clock::now();
        loop {
            std::thread::sleep(TICK_INTERVAL);
            let now = clock::now();
            if now - last > micros(STALL_THRESHOLD) {
                let mut stalls = STALLS.lock();
                stalls.push((last, now));
            }
            last = now;
        }
    });
}

/// The total duration of the stalls between two times, in microseconds.
pub(crate) fn within(from: u64, to: u64) -> u64 {
    let stalls = STALLS.lock();
    let overlaps = stalls
        .iter()
        .map(|(started_at, ended)| (*ended).min(to).saturating_sub((*started_at).max(from)));
    overlaps.sum()
}
