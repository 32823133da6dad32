//! Detects when the whole machine stalls (from a VM pause or CPU starvation), so that timing checks
//! can discount those periods.

use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, micros};

/// How often the detector thread wakes up.
const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// Gap between wakeups above which the machine is considered stalled.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);

static STALLS: Mutex<Vec<(u64, u64)>> = Mutex::new(Vec::new());

/// Starts a background thread that records stalls.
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

/// Returns the total time stalled between two timestamps, in microseconds.
pub(crate) fn within(from: u64, to: u64) -> u64 {
    let stalls = STALLS.lock();
    let overlaps = stalls
        .iter()
        .map(|(started_at, ended)| (*ended).min(to).saturating_sub((*started_at).max(from)));
    overlaps.sum()
}
