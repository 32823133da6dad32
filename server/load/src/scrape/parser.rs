//! Reads a scrape line by line, and keeps only sums. It skips comments and bad lines.
//!
//! The published parsers need the whole response, and drop or refuse lines of common exporters.

use std::collections::BTreeMap;
use std::mem;

use trimtab_proto::requests::{Outcome, Status, method};

use super::error::ScrapeError;
use super::names::{
    GRPC_METHOD, HTTP_METHOD, METRICS, Metric, Peer, REQUEST_SERIES, ROUTE, RequestSeries, STATUS,
};
use super::series::{Labels, Selector, split_name};
use super::{Scrape, SumKey, probes};
use crate::table::{Row, Sums};

const BYTES_MAX: usize = 16 << 20;

/// The most bytes that are kept of one line. The rest of a longer line is dropped.
const LINE_BYTES_MAX: usize = 16 << 10;

/// A series whose labels have more bytes is skipped. The limit is not on the whole line, because a
/// line grows with its value. A series would then vanish one day, and the counter would seem to
/// fall.
const LABELS_BYTES_MAX: usize = 15 << 10;

/// The most routes that are kept for each protocol. A route that is first seen with a 404 is
/// admitted only up to half of this number, because scanners request any number of such routes.
pub const ROUTES_MAX: usize = 100;

/// A larger value is a bad value. No real counter is larger, and the limit keeps all sums finite.
const VALUE_MAX: f64 = 1e19;

/// The counters of the plan are told apart by their index, so their keys need no name of a series.
const NO_SERIES_NAME: &str = "";

/// The state of one scrape.
#[derive(Debug, Default)]
pub struct Parser {
    probes: Vec<String>,
    counters: Vec<Selector>,
    bytes: usize,
    /// The start of a line that has not ended.
    line: Vec<u8>,
    /// The calls by the index of their row in `REQUEST_SERIES`.
    served: BTreeMap<usize, Scrape>,
    /// The sum of each metric, by the name of its series. Different series of one metric can count
    /// the same calls, so they are kept apart.
    metrics: BTreeMap<(Metric, &'static str), f64>,
    invalid_values: BTreeMap<SumKey, u32>,
}

impl Parser {
    /// `probes` are the paths of the instance's health checks and metrics.
    pub fn new(probes: Vec<String>, counters: Vec<Selector>) -> Parser {
        Parser {
            probes,
            counters,
            ..Parser::default()
        }
    }

    /// Reads the next part of the response.
    ///
    /// # Errors
    /// The response is too long.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), ScrapeError> {
        self.bytes += bytes.len();
        if self.bytes > BYTES_MAX {
            return Err(ScrapeError::TooLarge);
        }

        let mut line = mem::take(&mut self.line);
        for chunk in bytes.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(&chunk[..chunk.len().min(LINE_BYTES_MAX - line.len())]);
            if chunk.ends_with(b"\n") {
                self.read_line(&line);
                line.clear();
            }
        }
        self.line = line;
        Ok(())
    }

    /// Ends the response.
    ///
    /// # Errors
    /// The response had no known series with a valid value.
    pub fn finish(mut self) -> Result<Scrape, ScrapeError> {
        let line = mem::take(&mut self.line);
        self.read_line(&line);

        let rows = self.served.into_values().filter(|row| row.served.is_some());
        let (grpc, http): (Vec<_>, _) =
            rows.partition(|row| row.served.is_some_and(RequestSeries::is_grpc));
        // Each protocol uses its first row that has calls, or else its first row: `false` is less
        // than `true`, and `min_by_key` returns the first of equal items.
        let selected = [http, grpc].map(|rows| {
            rows.into_iter()
                .min_by_key(|row| row.requests.requests() == 0)
        });
        let served = selected.into_iter().flatten().reduce(Scrape::join);
        if served.is_none() && self.metrics.is_empty() {
            return Err(ScrapeError::NoMetrics);
        }

        let mut metrics = BTreeMap::new();
        for ((metric, _), value) in self.metrics {
            let largest = metrics.entry(metric).or_insert(value);
            *largest = value.max(*largest);
        }
        Ok(Scrape {
            metrics,
            invalid_values: self.invalid_values,
            ..served.unwrap_or_default()
        })
    }

    fn read_line(&mut self, line: &[u8]) {
        // Invalid UTF-8 is replaced, not refused, because the calls of a path with such bytes must
        // still count.
        let line = String::from_utf8_lossy(line);
        let (name, rest) = split_name(line.trim_ascii_start());

        // The labels and the value are parsed only for the few lines with a known name.
        let sample = || {
            let (labels, after) = Labels::parse(rest)?;
            let value = after.split_ascii_whitespace().next();
            let value = value
                .and_then(|value| value.parse().ok())
                .filter(|value| (0.0..=VALUE_MAX).contains(value));
            (rest.len() - after.len() <= LABELS_BYTES_MAX).then_some((labels, value))
        };

        for (index, row) in REQUEST_SERIES.iter().enumerate() {
            if [row.count, row.sum].contains(&name)
                && let Some((labels, value)) = sample()
            {
                self.add_served(index, name == row.count, &labels, value);
            }
        }

        if let Some(series) = METRICS.iter().find(|series| series.name == name)
            && let Some((labels, value)) = sample()
        {
            let value = value.map(|value| value * series.factor);
            self.add_metric(series.metric, series.name, &labels, value);
        }

        for index in 0..self.counters.len() {
            if self.counters[index].name == name
                && let Some((labels, value)) = sample()
            {
                // A series with other labels adds 0, so that the counter is still known to exist.
                let matches = self.counters[index].matches(&labels);
                let value = if matches { value } else { Some(0.0) };
                self.add(Metric::Named(index), NO_SERIES_NAME, value);
            }
        }
    }

    /// Adds a value to the sum of a metric. `None` stands for an invalid value, which is counted in
    /// `invalid_values`.
    fn add(&mut self, metric: Metric, name: &'static str, value: Option<f64>) {
        match value {
            Some(value) => *self.metrics.entry((metric, name)).or_default() += value,
            None => {
                *self
                    .invalid_values
                    .entry(SumKey::Metric(metric))
                    .or_default() += 1
            }
        }
    }

    fn add_metric(
        &mut self,
        metric: Metric,
        name: &'static str,
        labels: &Labels<'_>,
        value: Option<f64>,
    ) {
        self.add(metric, name, value);
        if let Metric::Outgoing(peer) = metric {
            let has_failed = match peer {
                // A call without a response has no status, or a word in its place.
                Peer::Http | Peer::Grpc => {
                    status(labels).is_none_or(|status| status.outcome() == Outcome::Failure)
                }
                Peer::Redis => labels
                    .first(&["error"])
                    .is_some_and(|error| error != "none"),
                Peer::Sql => return,
            };
            let failed = value.map(|value| if has_failed { value } else { 0.0 });
            self.add(Metric::Failed(peer), name, failed);
        }
    }

    fn add_served(
        &mut self,
        index: usize,
        is_count: bool,
        labels: &Labels<'_>,
        value: Option<f64>,
    ) {
        let series = &REQUEST_SERIES[index];
        let scrape = self.served.entry(index).or_default();
        let known_status = status(labels);
        let has_label = |names: &[&str]| labels.first(names).is_some();
        let status = match known_status {
            Some(status) => status,
            None if has_label(STATUS) || has_label(&["error_type"]) => Status::ERROR,
            // A series without a status is skipped, because each of its calls would look like a
            // success. The exception is a sum of latencies that never has statuses.
            None if is_count || series.has_latency_by_status() => return,
            None => Status::OK,
        };

        // The series is accepted only once it has a known status. Otherwise it may use the label of
        // the status for something else.
        if known_status.is_some() && is_count && value.is_some() {
            scrape.served.get_or_insert(series);
        }
        scrape.has_mixed_latency = !series.has_latency_by_status();
        if value == Some(0.0) {
            return;
        }

        let Some(mut route) = route(labels, &self.probes) else {
            return;
        };
        let limit = if status.is_unknown_method() {
            ROUTES_MAX / 2
        } else {
            ROUTES_MAX
        };
        if scrape.requests.rows_for(&route).is_empty() && scrape.requests.methods().len() >= limit {
            route = method::OTHER.to_owned();
            scrape.has_overflow = true;
        }

        if value.is_none() {
            *self
                .invalid_values
                .entry(SumKey::Route(route.clone()))
                .or_default() += 1;
        }
        // A bad value still takes the room of its route, so that `invalid_values` is bounded too.
        let value = value.unwrap_or_default();
        let sums = if is_count {
            Sums {
                requests: value as u64,
                ..Sums::default()
            }
        } else {
            Sums {
                micros: (value * series.unit_micros()) as u64,
                ..Sums::default()
            }
        };
        scrape.requests.add(
            &route,
            Row {
                status,
                set: None,
                sums,
            },
        );
    }
}

fn status(labels: &Labels<'_>) -> Option<Status> {
    let label = labels.first(STATUS)?;
    let number = labels.first(GRPC_METHOD).and(label.parse().ok());
    number
        .map(Status::grpc)
        .or_else(|| Status::from_label(label))
}

/// The name of the method. `None` for a probe.
fn route(labels: &Labels<'_>, probes: &[String]) -> Option<String> {
    let path = match (
        labels.first(&["grpc_service"]),
        labels.first(GRPC_METHOD),
        labels.first(ROUTE),
    ) {
        (Some(service), Some(method), _) => format!("/{service}/{method}"),
        (None, Some(method), _) if method.contains('/') => format!("/{method}"),
        (.., Some(route)) => route.to_owned(),
        _ => return Some(method::OTHER.to_owned()),
    };
    if probes::is_probe(&path, probes) {
        return None;
    }

    let verb = labels
        .first(HTTP_METHOD)
        .map(|verb| verb.to_ascii_uppercase() + " ");
    Some(method::sanitize(&(verb.unwrap_or_default() + &path)))
}
