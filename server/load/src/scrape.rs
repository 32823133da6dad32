//! The metrics in the Prometheus metrics of an instance, and their growth between two scrapes.

pub mod error;
pub mod names;
pub mod parser;
pub mod probes;
pub mod series;

use std::collections::BTreeMap;

use trimtab_proto::requests::method::OTHER;

use self::names::{Metric, RequestSeries};
use crate::table::{Row, Sums, Table};

/// The most instances of a release that are scraped.
pub const INSTANCES_MAX: usize = 20;

/// Some exporters compute the start of their process anew for each scrape. So a start time that
/// differs by at most this much is no restart.
const START_JITTER_SECONDS: f64 = 2.0;

/// A sum of floats depends a little on their order. So a counter that is lower by at most this
/// fraction has not fallen.
const ROUNDING_TOLERANCE: f64 = 1e-9;

/// The sums of one scrape, or their growth since an earlier one.
#[derive(Clone, Debug, Default)]
pub struct Scrape {
    /// The series that has most of the `requests`. `None` if the instance has no known series of
    /// calls.
    pub served: Option<&'static RequestSeries>,
    /// The calls that the instance has served, by route, without probes.
    pub requests: Table,
    /// The other metrics of the instance.
    pub metrics: BTreeMap<Metric, f64>,
    /// Whether some routes count as "other", because there were too many.
    has_overflow: bool,
    /// Whether some latencies are sums over all statuses.
    has_mixed_latency: bool,
    /// The number of lines that each sum lacks, because their value was NaN or otherwise bad.
    invalid_values: BTreeMap<SumKey, u32>,
}

/// The sums that one line belongs to.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum SumKey {
    Route(String),
    Metric(Metric),
}

impl Scrape {
    /// Whether another process gave the earlier scrape.
    pub fn has_restarted(&self, earlier: &Scrape) -> bool {
        let [current, previous] =
            [self, earlier].map(|scrape| scrape.metrics.get(&Metric::StartTime));
        current
            .zip(previous)
            .is_some_and(|(current, previous)| (current - previous).abs() > START_JITTER_SECONDS)
    }

    /// The growth of the counters. An absent series is 0. `None` if a counter has fallen.
    pub fn since(&self, earlier: &Scrape) -> Option<Scrape> {
        if self.has_restarted(earlier) {
            return None;
        }

        Some(Scrape {
            metrics: self.metrics_since(earlier)?,
            requests: self.requests_since(earlier)?,
            invalid_values: BTreeMap::new(),
            ..*self
        })
    }

    /// Whether a sum has as many bad values as in the earlier scrape. A sum seems to fall when a
    /// value becomes bad, and to jump when that is valid again.
    fn is_comparable(&self, earlier: &Scrape, key: &SumKey) -> bool {
        self.invalid_values.get(key) == earlier.invalid_values.get(key)
    }

    /// The growth of the counters other than the served calls. `None` if one has fallen.
    fn metrics_since(&self, earlier: &Scrape) -> Option<BTreeMap<Metric, f64>> {
        let counts = |metric: Metric| {
            metric.is_counter() && self.is_comparable(earlier, &SumKey::Metric(metric))
        };
        let mut metrics = self.metrics.clone();
        metrics.retain(|metric, _| counts(*metric));

        for (metric, previous) in earlier
            .metrics
            .iter()
            .filter(|(metric, _)| counts(**metric))
        {
            match metrics
                .get_mut(metric)
                .filter(|current| **current >= previous * (1.0 - ROUNDING_TOLERANCE))
            {
                Some(current) => *current = (*current - previous).max(0.0),
                // The plan may name a gauge as a counter, and a gauge can fall. Only that metric is
                // dropped, so that it does not spoil the others.
                None if matches!(metric, Metric::Named(_)) => drop(metrics.remove(metric)),
                None => return None,
            }
        }
        Some(metrics)
    }

    /// The growth of the served calls. `None` if a row has fallen.
    fn requests_since(&self, earlier: &Scrape) -> Option<Table> {
        let mut requests = self.requests_known_to(earlier);
        let mut old = earlier.requests_known_to(self);
        for table in [&mut requests, &mut old] {
            table.retain(|route, _| self.is_comparable(earlier, &SumKey::Route(route.to_owned())));
        }

        let is_monotonic = |route, old: &Row| {
            requests.rows_for(route).iter().any(|new| {
                new.has_same_key(old) && new.sums.combine(old.sums, u64::max) == new.sums
            })
        };
        if !old
            .methods()
            .all(|(route, rows)| rows.iter().all(|old| is_monotonic(route, old)))
        {
            return None;
        }

        requests.subtract(&old);
        if self.has_mixed_latency {
            requests = with_route_mean_latency(&requests);
        }
        // A latency means nothing without its count.
        requests.retain(|_, row| row.sums.requests > 0);
        Some(requests)
    }

    /// Joins the calls of two protocols.
    fn join(mut self, other: Scrape) -> Scrape {
        if other.requests.requests() > self.requests.requests() {
            self.served = other.served;
        }
        self.requests.merge(&other.requests);
        self.has_overflow |= other.has_overflow;
        self.has_mixed_latency |= other.has_mixed_latency;
        self
    }

    /// Counts a route as "other" if the other scrape may have done so.
    fn requests_known_to(&self, other: &Scrape) -> Table {
        self.requests.renamed(|route| {
            if other.has_overflow && other.requests.rows_for(route).is_empty() {
                OTHER
            } else {
                route
            }
        })
    }
}

/// Gives each status of a route the mean latency of all its calls.
fn with_route_mean_latency(requests: &Table) -> Table {
    let mut spread = requests.clone();
    spread.retain(|route, row| {
        let all: Sums = requests.rows_for(route).iter().sum();
        row.sums.micros =
            (all.micros as f64 * row.sums.requests as f64 / all.requests as f64) as u64;
        row.sums.requests > 0
    });
    spread
}
