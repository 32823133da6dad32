//! Cumulative request counters since the replica started.
//!
//! The traffic in a period is the difference between the totals at its start and end.

mod instance;

use std::collections::VecDeque;
use std::iter;
use std::time::Duration;

use trimtab_proto::internal::v1::{LoadTotals, RequestTotals, TablePeriod};
use trimtab_proto::latency::Latencies;
use trimtab_proto::v1::MethodRequests;

pub use self::instance::InstanceSeries;
use crate::load::{LOAD_WINDOW, Load};
use crate::methods::Methods;
use crate::samples::SampleTotals;
use crate::table::{Sums, Table};

/// Maximum request count per report. Totals wrap, so a huge count could cancel out other reports.
const REQUESTS_PER_REPORT_MAX: u64 = u32::MAX as u64;

/// Maximum request count per row and period, which keeps sums over hours from overflowing.
const REQUESTS_PER_PERIOD_MAX: u64 = 1 << 40;

/// Per-report limits for a table row, for the same reason as [`REQUESTS_PER_REPORT_MAX`].
const SUMS_PER_REPORT_MAX: Sums = Sums {
    requests: REQUESTS_PER_REPORT_MAX,
    micros: 1 << 46,
    body_micros: 1 << 46,
    bytes: 1 << 46,
};

/// Once a table has this many rows, new rows record only the status class instead of the exact
/// status. This bounds the table's size.
const EXACT_ROWS_MAX: usize = 1_000;

/// Interval between [`Mark`]s. Each series keeps two marks, and its prior error rate covers the
/// time since the older mark.
const MARK_INTERVAL: Duration = Duration::from_secs(300);

/// How long a report keeps its series active.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(300);

/// Minimum interval between checkpoints, and therefore the resolution of the recent window.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(250);

/// Cumulative counters for one group or identity. All times are monotonic, and must be
/// measured from the same origin.
#[derive(Debug, Default)]
pub struct Series {
    totals: RequestTotals,
    /// Per-method totals. Only kept for groups.
    table: Table,
    /// Response samples. Only kept for groups during a rollout.
    pub samples: SampleTotals,
    /// Recent reports, oldest first.
    checkpoints: VecDeque<Checkpoint>,
    /// The start of the period that the prior error rate covers.
    older_mark: Mark,
    /// Replaces `older_mark` after [`MARK_INTERVAL`].
    newer_mark: Mark,
    last_request_at: Option<Duration>,
}

/// The reports received during one [`CHECKPOINT_INTERVAL`].
#[derive(Debug)]
struct Checkpoint {
    /// When the first report arrived.
    at: Duration,
    /// The series' totals before the first report.
    before: RequestTotals,
    /// The reported traffic, by method.
    table: Table,
}

/// A snapshot of a series' request and error totals.
#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    at: Duration,
    requests: u64,
    errors: u64,
}

impl Series {
    /// Adds a report received at `now`.
    pub fn add(&mut self, now: Duration, load: &Load) {
        let requested_at = load.last_request_age.map(|age| now.saturating_sub(age));
        self.last_request_at = self.last_request_at.max(requested_at);

        if now >= self.newer_mark.at + MARK_INTERVAL {
            let before = self.before_window(now);
            let mark = Mark {
                at: now,
                requests: before.requests,
                errors: before.errors,
            };
            self.older_mark = self.newer_mark;
            self.newer_mark = mark;
        }

        let last = self.checkpoints.back();
        if last.is_none_or(|last| last.at + CHECKPOINT_INTERVAL <= now) {
            self.checkpoints
                .retain(|checkpoint| is_in_window(checkpoint.at, now));
            self.samples.expire(now);
            self.checkpoints.push_back(Checkpoint {
                at: now,
                before: self.totals.clone(),
                table: Table::default(),
            });
        }

        add_load(&mut self.totals, load);
    }

    /// Adds a report's per-method table. Call this after [`Self::add`] for the same report.
    pub fn add_table(&mut self, report: &Table, methods: &Methods) {
        let mut row_count: usize = self.table.methods().map(|(_, rows)| rows.len()).sum();
        for (method, rows) in report.methods() {
            let method = methods.tracked_name(method);
            for mut row in rows.iter().copied() {
                row.sums = row.sums.combine(SUMS_PER_REPORT_MAX, u64::min);
                let has_row = self
                    .table
                    .rows_for(method)
                    .iter()
                    .any(|entry| entry.has_same_key(&row));
                if !has_row {
                    row_count += 1;
                    if row_count > EXACT_ROWS_MAX {
                        row.status = row.status.class();
                    }
                }

                self.table.add(method, row);
                if let Some(checkpoint) = self.checkpoints.back_mut() {
                    checkpoint.table.add(method, row);
                }
            }
        }
    }

    /// Drops the rows of methods that are no longer tracked.
    pub fn retain_methods(&mut self, methods: &Methods) {
        let recent = self
            .checkpoints
            .iter_mut()
            .map(|checkpoint| &mut checkpoint.table);
        for table in recent.chain([&mut self.table]) {
            table.retain(|method, _| methods.tracked_name(method) == method);
        }
    }

    /// Returns the encoded per-method table for `period`.
    pub fn table(&self, now: Duration, period: TablePeriod) -> Vec<MethodRequests> {
        match period {
            TablePeriod::Unspecified => Vec::new(),
            TablePeriod::Total => self.table.to_messages(),
            TablePeriod::Recent => {
                let mut sum = Table::default();
                for checkpoint in &self.checkpoints {
                    if is_in_window(checkpoint.at, now) {
                        sum.merge(&checkpoint.table);
                    }
                }
                sum.to_messages()
            }
        }
    }

    /// Returns the totals as of the start of the last [`LOAD_WINDOW`].
    fn before_window(&self, now: Duration) -> &RequestTotals {
        let first = self
            .checkpoints
            .iter()
            .find(|checkpoint| is_in_window(checkpoint.at, now));
        first.map_or(&self.totals, |checkpoint| &checkpoint.before)
    }

    /// Returns whether a report arrived in the last five minutes.
    pub fn is_active(&self, now: Duration) -> bool {
        self.checkpoints
            .back()
            .is_some_and(|last| now.saturating_sub(last.at) < ACTIVITY_WINDOW)
    }

    /// Returns the error count for the last [`LOAD_WINDOW`].
    pub fn recent_errors(&self, now: Duration) -> u64 {
        let before = self.before_window(now);
        self.totals.errors.wrapping_sub(before.errors)
    }

    /// Returns the request count for the last [`LOAD_WINDOW`].
    pub fn recent_requests(&self, now: Duration) -> u64 {
        self.totals
            .requests
            .wrapping_sub(self.before_window(now).requests)
    }

    /// Encodes the totals, leaving the group, instance and identity fields empty.
    pub fn message(&self, now: Duration) -> LoadTotals {
        let before = self.before_window(now);
        LoadTotals {
            earlier_requests: before.requests.wrapping_sub(self.older_mark.requests),
            earlier_errors: before.errors.wrapping_sub(self.older_mark.errors),
            totals: Some(self.totals.clone()),
            before_window: Some(before.clone()),
            last_request_age: self
                .last_request_at
                .and_then(|at| now.saturating_sub(at).try_into().ok()),
            ..LoadTotals::default()
        }
    }
}

fn is_in_window(at: Duration, now: Duration) -> bool {
    at + LOAD_WINDOW > now
}

fn add_load(totals: &mut RequestTotals, load: &Load) {
    let Load {
        requests,
        errors,
        ambiguous_errors,
        client_errors,
        redirects,
        cancelled,
        sticky_requests,
        fallback_requests,
        fallback_errors,
        retried,
        unreachable,
        time_in_flight,
        latency_total,
        ref latencies,
        last_request_age: _,
    } = *load;

    let requests = requests.min(REQUESTS_PER_REPORT_MAX);
    totals.requests = totals.requests.wrapping_add(requests);
    totals.errors = totals.errors.wrapping_add(errors.min(requests));

    let increment = |total: &mut u64, count: u64| {
        *total = total.wrapping_add(count.min(REQUESTS_PER_REPORT_MAX));
    };
    increment(&mut totals.ambiguous_errors, ambiguous_errors);
    increment(&mut totals.client_errors, client_errors);
    increment(&mut totals.redirects, redirects);
    increment(&mut totals.cancelled, cancelled);
    increment(&mut totals.sticky_requests, sticky_requests);
    increment(&mut totals.fallback_requests, fallback_requests);
    increment(&mut totals.fallback_errors, fallback_errors);
    increment(&mut totals.retried, retried);
    increment(&mut totals.unreachable, unreachable);

    let millis = u64::try_from(time_in_flight.as_millis());
    increment(&mut totals.in_flight_millis, millis.unwrap_or(u64::MAX));
    let micros = latency_total.as_micros() as u64;
    totals.latency_micros = totals.latency_micros.wrapping_add(micros);

    let counts = latencies.to_counts();
    let buckets = &mut totals.latency_buckets;
    buckets.resize(buckets.len().max(counts.len()), 0);
    for (total, count) in buckets.iter_mut().zip(counts) {
        *total = total.wrapping_add(count.into());
    }
}

/// Returns whether a row's counters decreased between two readings.
fn was_reset(earlier: &RequestTotals, later: &RequestTotals) -> bool {
    // Totals wrap, so `<` can't detect a reset. Treat a difference in the upper half of the range
    // as a decrease instead.
    let has_decreased = |from: u64, to: u64| to.wrapping_sub(from) >= u64::MAX / 2;
    has_decreased(earlier.requests, later.requests)
        || has_decreased(earlier.errors, later.errors)
        || has_decreased(earlier.client_errors, later.client_errors)
        || has_decreased(earlier.unreachable, later.unreachable)
}

/// Returns a row's traffic since `earlier`, which must come from the same replica process.
///
/// Falls back to the last [`LOAD_WINDOW`] if `earlier` is `None`, or if the replica has since
/// dropped and recreated the row.
pub(crate) fn since(row: &LoadTotals, earlier: Option<&RequestTotals>) -> Load {
    let zero = RequestTotals::default();
    let later = row.totals.as_ref().unwrap_or(&zero);

    let earlier = earlier
        .filter(|earlier| !was_reset(earlier, later))
        .or(row.before_window.as_ref())
        .unwrap_or(&zero);

    let delta = |field: fn(&RequestTotals) -> u64| field(later).wrapping_sub(field(earlier));
    let count = |field| delta(field).min(REQUESTS_PER_PERIOD_MAX);
    let earlier_buckets = earlier.latency_buckets.iter().chain(iter::repeat(&0));
    let buckets: Vec<u32> = later
        .latency_buckets
        .iter()
        .zip(earlier_buckets)
        .map(|(later, earlier)| later.wrapping_sub(*earlier))
        .map(|count| count.try_into().unwrap_or(0))
        .collect();

    Load {
        requests: count(|totals| totals.requests),
        errors: count(|totals| totals.errors),
        ambiguous_errors: count(|totals| totals.ambiguous_errors),
        client_errors: count(|totals| totals.client_errors),
        redirects: count(|totals| totals.redirects),
        cancelled: count(|totals| totals.cancelled),
        sticky_requests: count(|totals| totals.sticky_requests),
        fallback_requests: count(|totals| totals.fallback_requests),
        fallback_errors: count(|totals| totals.fallback_errors),
        retried: count(|totals| totals.retried),
        unreachable: count(|totals| totals.unreachable),
        time_in_flight: Duration::from_millis(delta(|totals| totals.in_flight_millis)),
        latency_total: Duration::from_micros(delta(|totals| totals.latency_micros)),
        latencies: Latencies::from_counts(&buckets).unwrap_or_default(),
        last_request_age: row
            .last_request_age
            .as_ref()
            .and_then(trimtab_proto::duration::parse),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(requests: u64) -> Load {
        Load {
            requests,
            errors: requests,
            ..Load::default()
        }
    }

    #[test]
    fn totals_accumulate_in_bounded_memory() {
        let mut series = Series::default();
        for tenth in 0..1_000 {
            series.add(Duration::from_millis(100 * tenth), &failed(1));
        }
        assert_eq!(series.totals.requests, 1_000);
        assert_eq!(series.checkpoints.len(), 34);
        assert_eq!(series.recent_errors(Duration::from_secs(100)), 97);
        assert_eq!(series.recent_errors(Duration::from_secs(110)), 0);
    }

    #[test]
    fn window_always_covers_ten_reports_per_caller() {
        let mut series = Series::default();
        for tenth in 0..300 {
            let now = Duration::from_millis(100 * tenth);
            if tenth % 10 == 7 {
                series.add(now, &failed(1));
            }
            assert!(tenth < 100 || series.recent_errors(now) == 10, "{now:?}");
        }
    }

    #[test]
    fn earlier_requests_cover_at_most_ten_minutes() {
        let mut series = Series::default();
        for second in 0..3_600 {
            let now = Duration::from_secs(second);
            series.add(now, &failed(1));
            let earlier = series.message(now).earlier_requests;
            assert!(
                (second.saturating_sub(9).min(290)..=600).contains(&earlier),
                "{second}: {earlier}"
            );
        }
    }

    #[test]
    fn huge_report_neither_cancels_other_reports_nor_outlasts_the_window() {
        let mut series = Series::default();
        series.add(Duration::ZERO, &failed(5));
        series.add(Duration::ZERO, &failed(u64::MAX - 4));
        assert!(series.recent_errors(Duration::ZERO) > 5);
        series.add(LOAD_WINDOW, &failed(3));
        assert_eq!(series.recent_errors(LOAD_WINDOW), 3);
    }
}
