//! Recent scrape history for one instance.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use trimtab_load::methods::Methods;
use trimtab_load::scrape::Scrape;
use trimtab_load::scrape::error::ScrapeError;
use trimtab_load::scrape::names::Metric;
use trimtab_load::table::Table;
use trimtab_load::window::Window;

use crate::sides::Side;
use crate::step::{LONG_WINDOW, MINUTE};

/// Number of consecutive scrapes with decreased counters to discard before assuming a restart.
///
/// Such scrapes may come from another worker process, whose counters aren't comparable.
const COUNTER_DECREASES_MAX: u32 = 2;

/// Discarded scrapes per window above which an instance is assumed to run several workers on one
/// port.
const DROPPED_MAX: u32 = 10;

/// Consecutive scrape failures after which an instance counts as unreadable.
const FAILURES_MIN: u32 = 3;

/// Limit on a row's request count between two scrapes. Larger increases are implausible, and are
/// discarded so that sums over hours can't overflow.
const REQUESTS_MAX: u64 = 1 << 28;

#[derive(Debug)]
pub(super) struct InstanceScrapes {
    pub(super) side: Side,
    pub(super) is_selected: bool,
    pub(super) is_pending: bool,
    pub(super) is_expensive: bool,
    /// The most recent scrape error.
    pub(super) error: Option<ScrapeError>,
    /// One entry per interval. Gauges need a minute more history than counters do.
    pub(super) window: Window<Entry>,
    last: Option<(Duration, Scrape)>,
    counter_decreases: u32,
    consecutive_failures: u32,
    current: Entry,
    requests: Table,
    /// This instance's share of the requests that callers reported since the last accepted scrape.
    /// Used if the instance exports no request metrics.
    reported: f64,
}

/// Scrape results for one interval.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) succeeded: u32,
    pub(super) failed: u32,
    dropped: u32,
    /// Time over which `requests` and the counter increases were measured.
    pub(super) seconds: f64,
    pub(super) requests: f64,
    /// Counter increases and gauge values.
    pub(super) metrics: BTreeMap<Metric, f64>,
}

impl InstanceScrapes {
    pub(super) fn new(side: Side) -> Self {
        Self {
            side,
            is_selected: true,
            is_pending: false,
            is_expensive: false,
            error: None,
            window: Window::new(LONG_WINDOW + MINUTE),
            last: None,
            counter_decreases: 0,
            consecutive_failures: 0,
            current: Entry::default(),
            requests: Table::default(),
            reported: 0.0,
        }
    }

    pub(super) fn add(
        &mut self,
        at: Duration,
        result: Result<Scrape, ScrapeError>,
        methods: &mut Methods,
    ) {
        let scrape = match result {
            Ok(scrape) => scrape,
            Err(ScrapeError::Skipped) => {
                self.error.get_or_insert(ScrapeError::Skipped);
                return;
            }
            Err(error) => {
                self.current.failed += 1;
                self.consecutive_failures = self.consecutive_failures.saturating_add(1);
                self.error = Some(error);
                return;
            }
        };

        self.consecutive_failures = 0;
        let entry = &mut self.current;
        entry.succeeded += 1;
        entry.metrics.extend(
            scrape
                .metrics
                .iter()
                .filter(|(metric, _)| !metric.is_counter()),
        );

        if let Some((earlier_at, earlier)) = &self.last {
            let growth = scrape.since(earlier).filter(|growth| {
                growth
                    .requests
                    .rows()
                    .all(|row| row.sums.requests < REQUESTS_MAX)
            });
            if let Some(growth) = growth {
                entry.seconds += at.saturating_sub(*earlier_at).as_secs_f64();
                entry.requests += growth
                    .served
                    .map_or(self.reported, |_| growth.requests.requests() as f64);
                for (metric, value) in growth.metrics {
                    *entry.metrics.entry(metric).or_default() += value;
                }
                methods.count(at, &growth.requests);
                self.requests
                    .merge(&growth.requests.renamed(|route| methods.name(route)));
            } else {
                entry.dropped += 1;
                self.counter_decreases += 1;
                if self.counter_decreases <= COUNTER_DECREASES_MAX && !scrape.has_restarted(earlier)
                {
                    return;
                }
            }
        }

        self.last = Some((at, scrape));
        self.counter_decreases = 0;
        self.reported = 0.0;
    }

    /// Completes an interval, and returns the requests served and the seconds they cover.
    pub(super) fn end_interval(&mut self, reported: f64) -> (Table, f64) {
        self.reported += reported;
        let served = (mem::take(&mut self.requests), self.current.seconds);
        self.window.push(mem::take(&mut self.current));
        if self.counts_requests() && !self.has_multiple_workers() {
            served
        } else {
            Default::default()
        }
    }

    pub(super) fn has_responded(&self) -> bool {
        self.last.is_some()
    }

    pub(super) fn is_unreadable(&self) -> bool {
        self.is_selected && self.consecutive_failures >= FAILURES_MIN
    }

    pub(super) fn counts_requests(&self) -> bool {
        self.last
            .as_ref()
            .is_some_and(|(_, scrape)| scrape.served.is_some())
    }

    pub(super) fn has_multiple_workers(&self) -> bool {
        self.window.iter().map(|entry| entry.dropped).sum::<u32>() > DROPPED_MAX
    }

    pub(super) fn has_metrics(&self) -> bool {
        self.is_pending
            || self
                .window
                .iter()
                .any(|entry| entry.succeeded + entry.failed > 0)
    }
}
