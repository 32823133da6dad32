//! Reads a scrape line by line, and keeps only sums. It skips comments and bad lines.
//!
//! The published parsers need the whole response, and drop or refuse lines of common exporters.

use std::collections::BTreeMap;
use std::mem;

use trimtab_proto::calls::{Outcome, Status, method};

use super::error::ScrapeError;
use super::names::{
    GRPC_METHOD, HTTP_METHOD, METRICS, Metric, Peer, ROUTE, SERVED, STATUS, Served,
};
use super::series::{Labels, Selector, split_name};
use super::{Part, Scrape, probes};
use crate::table::{Row, Sums};

const BYTES_MAX: usize = 16 << 20;

/// The rest of a longer line is not kept.
const LINE_BYTES_MAX: usize = 16 << 10;

/// A series with longer labels is skipped. The length of its line does not decide, because that
/// grows with the value, and the counter would then seem to fall.
const LABELS_BYTES_MAX: usize = 15 << 10;

/// Of each protocol. Routes that begin with a 404 get only half of these, because scanners make
/// them.
pub const ROUTES_MAX: usize = 100;

/// No real counter is larger, and no sum of such values is infinite.
const VALUE_MAX: f64 = 1e19;

/// The state of one scrape.
#[derive(Debug, Default)]
pub struct Parser {
    probes: Vec<String>,
    counters: Vec<Selector>,
    bytes: usize,
    /// The start of a line that has not ended.
    line: Vec<u8>,
    /// The calls by the index of their row in `SERVED`.
    served: BTreeMap<usize, Scrape>,
    /// By the name of the series too, unless the plan names it.
    metrics: BTreeMap<(Metric, &'static str), f64>,
    bad_values: BTreeMap<Part, u32>,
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
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(&part[..part.len().min(LINE_BYTES_MAX - line.len())]);
            if part.ends_with(b"\n") {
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
    /// It had no known series with a valid value.
    pub fn finish(mut self) -> Result<Scrape, ScrapeError> {
        let line = mem::take(&mut self.line);
        self.read_line(&line);

        let rows = self.served.into_values().filter(|row| row.served.is_some());
        let (grpc, http): (Vec<_>, _) =
            rows.partition(|row| row.served.is_some_and(Served::is_grpc));
        let first =
            [http, grpc].map(|rows| rows.into_iter().min_by_key(|row| row.calls.calls() == 0));
        let served = first.into_iter().flatten().reduce(Scrape::join);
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
            bad_values: self.bad_values,
            ..served.unwrap_or_default()
        })
    }

    fn read_line(&mut self, line: &[u8]) {
        // A path with invalid UTF-8 must not hide its calls.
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

        for (index, row) in SERVED.iter().enumerate() {
            if [row.count, row.sum].contains(&name)
                && let Some((labels, value)) = sample()
            {
                self.add_served(index, name == row.count, &labels, value);
            }
        }

        if let Some(&(name, metric, factor)) = METRICS.iter().find(|(known, ..)| *known == name)
            && let Some((labels, value)) = sample()
        {
            self.add_metric(metric, name, &labels, value.map(|value| value * factor));
        }

        for index in 0..self.counters.len() {
            if self.counters[index].name == name
                && let Some((labels, value)) = sample()
            {
                let matches = self.counters[index].matches(&labels);
                self.add(
                    Metric::Named(index),
                    "",
                    if matches { value } else { Some(0.0) },
                );
            }
        }
    }

    /// `None` is a bad value.
    fn add(&mut self, metric: Metric, name: &'static str, value: Option<f64>) {
        match value {
            Some(value) => *self.metrics.entry((metric, name)).or_default() += value,
            None => *self.bad_values.entry(Part::Metric(metric)).or_default() += 1,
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
        let series = &SERVED[index];
        let scrape = self.served.entry(index).or_default();
        let known = status(labels);
        let status = match known {
            Some(status) => status,
            None if labels
                .first(STATUS)
                .or(labels.first(&["error_type"]))
                .is_some() =>
            {
                Status::ERROR
            }
            // Without statuses, each call would look like a success.
            None if is_count || series.has_latency_by_status() => return,
            None => Status::OK,
        };

        // A series without any known status may use the label for something else.
        if known.is_some() && is_count && value.is_some() {
            scrape.served.get_or_insert(series);
        }
        scrape.has_mixed_latency = !series.has_latency_by_status();
        if value == Some(0.0) {
            return;
        }

        let Some(mut route) = route(labels, &self.probes) else {
            return;
        };
        let room = if status.is_unknown_method() {
            ROUTES_MAX / 2
        } else {
            ROUTES_MAX
        };
        if scrape.calls.of(&route).is_empty() && scrape.calls.methods().len() >= room {
            route = method::OTHER.to_owned();
            scrape.has_overflow = true;
        }

        if value.is_none() {
            *self
                .bad_values
                .entry(Part::Route(route.clone()))
                .or_default() += 1;
        }
        // A bad value still takes the room of its route, so that `bad_values` is bounded too.
        let value = value.unwrap_or_default();
        let sums = if is_count {
            Sums {
                calls: value as u64,
                ..Sums::default()
            }
        } else {
            Sums {
                micros: (value * series.unit_micros()) as u64,
                ..Sums::default()
            }
        };
        scrape.calls.add(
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
