//! Cumulative counters for one instance.
//!
//! There are far more instances than groups, so these are much smaller than a
//! [`Series`](super::Series).

use std::collections::VecDeque;
use std::time::Duration;

use trimtab_proto::internal::v1::{LoadTotals, RequestTotals};

use super::{CHECKPOINT_INTERVAL, is_in_window};
use crate::load::Load;

/// Requests, errors, ambiguous errors, client errors, redirects and microseconds of latency.
type Counters<T> = [T; 6];

/// Cumulative counters for one instance. All times are monotonic, and must be measured from the
/// same origin.
#[derive(Debug, Default)]
pub struct InstanceSeries {
    totals: Counters<u64>,
    /// Recent reports, oldest first.
    checkpoints: VecDeque<Checkpoint>,
    last_fault_at: Option<Duration>,
}

/// The reports received during one [`CHECKPOINT_INTERVAL`].
#[derive(Debug)]
struct Checkpoint {
    /// When the first report arrived.
    at: Duration,
    added: Counters<u32>,
}

impl InstanceSeries {
    /// Adds a report received at `now`.
    ///
    /// Its faults may exceed its requests, because Envoy reports the two separately.
    pub fn add(&mut self, now: Duration, load: &Load) {
        if load.has_faults() {
            self.last_fault_at = Some(now);
        }

        let last = self.checkpoints.back();
        if last.is_none_or(|last| last.at + CHECKPOINT_INTERVAL <= now) {
            self.checkpoints
                .retain(|checkpoint| is_in_window(checkpoint.at, now));
            self.checkpoints.push_back(Checkpoint {
                at: now,
                added: Counters::default(),
            });
        }
        let Some(checkpoint) = self.checkpoints.back_mut() else {
            return;
        };

        let counts = [
            load.requests,
            load.errors,
            load.ambiguous_errors,
            load.client_errors,
            load.redirects,
            load.latency_total.as_micros() as u64,
        ];
        let counters = self.totals.iter_mut().zip(&mut checkpoint.added);
        for ((total, added), count) in counters.zip(counts) {
            // Totals wrap, so a huge count could cancel out other reports.
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            *total = total.wrapping_add(count.into());
            *added = added.saturating_add(count);
        }
    }

    /// Returns roughly when the last report arrived.
    pub fn last_report_at(&self) -> Duration {
        self.checkpoints
            .back()
            .map_or(Duration::ZERO, |last| last.at)
    }

    /// Returns when an unsuccessful request was last reported.
    pub fn last_fault_at(&self) -> Option<Duration> {
        self.last_fault_at
    }

    /// Encodes the totals, and their values `window` ago, leaving the names empty.
    ///
    /// `window` is capped at [`LOAD_WINDOW`](crate::load::LOAD_WINDOW).
    pub fn message(&self, now: Duration, window: Duration) -> LoadTotals {
        let recent = self.checkpoints.iter().filter(|checkpoint| {
            is_in_window(checkpoint.at, now) && now.saturating_sub(checkpoint.at) < window
        });

        let mut before = self.totals;
        for checkpoint in recent {
            for (total, added) in before.iter_mut().zip(checkpoint.added) {
                *total = total.wrapping_sub(added.into());
            }
        }

        LoadTotals {
            totals: Some(to_message(self.totals)),
            before_window: Some(to_message(before)),
            ..LoadTotals::default()
        }
    }
}

fn to_message(counters: Counters<u64>) -> RequestTotals {
    let [
        requests,
        errors,
        ambiguous_errors,
        client_errors,
        redirects,
        latency_micros,
    ] = counters;

    RequestTotals {
        requests,
        errors,
        ambiguous_errors,
        client_errors,
        redirects,
        latency_micros,
        ..RequestTotals::default()
    }
}
