//! A release's traffic, broken down by method, status and bucket set.
//!
//! A *bucket set* groups sticky requests by the last digit of their bucket. Since each sticky user
//! falls into a single set, a problem confined to one set may be caused by one user.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::Sum;
use std::sync::Arc;

use trimtab_proto::requests::{BUCKET_SETS, Outcome, Status, method};
use trimtab_proto::v1::{MethodRequests, MethodStatus, RequestCount};

/// Fraction of requests above which one bucket set counts as dominant.
const DOMINANT_SET_FRACTION: f64 = 0.9;

/// A method name, such as `GET /items/*`.
pub type Method = Arc<str>;

/// Request statistics per method, with one row for each status and bucket set.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Table(BTreeMap<Method, Vec<Row>>);

/// Requests that share a method, status and bucket set.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Row {
    /// The status that the requests completed with.
    pub status: Status,
    /// The bucket set (less than [`BUCKET_SETS`]), or `None` if the requests weren't sticky.
    pub set: Option<u8>,
    /// Request count, total latency and total response size.
    pub sums: Sums,
}

/// Request totals. They wrap on overflow, so the difference between two totals stays exact.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Sums {
    /// Number of requests.
    pub requests: u64,
    /// Total time until the response headers arrived.
    pub micros: u64,
    /// Total time from the response headers to the end of the body.
    pub body_micros: u64,
    /// Total response body size.
    pub bytes: u64,
}

// === impl Table ===

impl Table {
    /// Decodes a table, mapping invalid method names to "other" and invalid bucket sets to `None`.
    pub fn from_messages(methods: &[MethodRequests]) -> Table {
        let mut table = Table::default();
        for MethodRequests { method, counts } in methods {
            for count in counts {
                let set = count.bucket_set.and_then(|set| u8::try_from(set).ok());
                let row = Row {
                    status: Status::from_number(count.status),
                    set: set.filter(|set| *set < BUCKET_SETS),
                    sums: Sums {
                        requests: count.requests,
                        micros: count.latency_micros,
                        body_micros: count.body_micros,
                        bytes: count.response_bytes,
                    },
                };
                table.add(method, row);
            }
        }
        table
    }

    /// Encodes the table for a poll response.
    pub fn to_messages(&self) -> Vec<MethodRequests> {
        let count = |row: &Row| RequestCount {
            status: row.status.number(),
            bucket_set: row.set.map(u32::from),
            requests: row.sums.requests,
            latency_micros: row.sums.micros,
            body_micros: row.sums.body_micros,
            response_bytes: row.sums.bytes,
        };
        let methods = self.methods().map(|(method, rows)| MethodRequests {
            method: method.to_string(),
            counts: rows.iter().map(count).collect(),
        });
        methods.collect()
    }

    /// Adds a row under `method`, or under "other" if the name is invalid.
    pub fn add(&mut self, method: &str, row: Row) {
        match self.0.get_mut(method) {
            Some(rows) => add_row(rows, row),
            None if method::is_valid(method) => {
                self.0.insert(method.into(), vec![row]);
            }
            None => self.add(method::OTHER, row),
        }
    }

    /// Adds every row from `other`.
    pub fn merge(&mut self, other: &Table) {
        for (method, rows) in other.methods() {
            let merged_rows = self.0.entry(Arc::clone(method)).or_default();
            for row in rows {
                add_row(merged_rows, *row);
            }
        }
    }

    /// Subtracts an earlier table and drops rows that didn't change.
    ///
    /// A row whose totals decreased was reset, so nothing is subtracted from it.
    pub fn subtract(&mut self, earlier: &Table) {
        self.retain(|method, row| {
            if let Some(old) = earlier
                .rows_for(method)
                .iter()
                .find(|old| old.has_same_key(row))
            {
                let delta = row.sums.combine(old.sums, u64::wrapping_sub);
                let differences = [delta.requests, delta.micros, delta.body_micros, delta.bytes];
                // Totals wrap, so a difference in the upper half of the range indicates a decrease.
                if differences.iter().all(|sum| *sum < u64::MAX / 2) {
                    row.sums = delta;
                }
            }
            row.sums != Sums::default()
        });
    }

    /// Returns a copy with each method mapped through `name`, merging any that collide.
    pub fn renamed<'a>(&'a self, name: impl Fn(&'a str) -> &'a str) -> Table {
        let mut renamed = Table::default();
        for (method, rows) in self.methods() {
            for row in rows {
                renamed.add(name(method), *row);
            }
        }
        renamed
    }

    /// Returns the total request count.
    pub fn requests(&self) -> u64 {
        self.rows().sum::<Sums>().requests
    }

    /// Retains the rows for which `keep` returns `true`. `keep` may also modify them.
    pub fn retain(&mut self, mut keep: impl FnMut(&str, &mut Row) -> bool) {
        self.0.retain(|method, rows| {
            rows.retain_mut(|row| keep(method, row));
            !rows.is_empty()
        });
    }

    /// Returns each method and its rows, in name order.
    pub fn methods(&self) -> impl ExactSizeIterator<Item = (&Method, &[Row])> {
        self.0.iter().map(|(method, rows)| (method, &rows[..]))
    }

    /// Returns the rows for `method`.
    pub fn rows_for(&self, method: &str) -> &[Row] {
        self.0.get(method).map_or(&[], |rows| rows)
    }

    /// Returns all rows.
    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.0.values().flatten()
    }

    /// Returns whether one bucket set accounts for over 90% of the requests with a selected status.
    pub fn is_dominated_by_one_set(&self, is_selected: impl Fn(Status) -> bool) -> bool {
        let rows = || self.rows().filter(|row| is_selected(row.status));
        let all = rows().sum::<Sums>().requests;
        (0..BUCKET_SETS).any(|set| {
            let set_sums: Sums = rows().filter(|row| row.set == Some(set)).sum();
            set_sums.requests as f64 > DOMINANT_SET_FRACTION * all as f64
        })
    }

    /// Returns counts by method and status for the selected outcomes.
    ///
    /// Failures come first, followed by other outcomes, each in descending order of frequency.
    pub fn statuses(&self, is_selected: impl Fn(Outcome) -> bool) -> Vec<MethodStatus> {
        let mut statuses = Vec::new();
        for (method, rows) in self.methods() {
            let mut by_status: BTreeMap<Status, Sums> = BTreeMap::new();
            for row in rows
                .iter()
                .filter(|row| row.sums.requests > 0 && is_selected(row.status.outcome()))
            {
                let sums = by_status.entry(row.status).or_default();
                *sums = sums.merge(row.sums);
            }

            statuses.extend(by_status.into_iter().map(|(status, sums)| MethodStatus {
                method: method.to_string(),
                status: status.to_string(),
                is_failure: status.outcome() == Outcome::Failure,
                requests: sums.requests,
                method_requests: rows.iter().sum::<Sums>().requests,
            }));
        }

        statuses.sort_by_key(|entry| Reverse((entry.is_failure, entry.requests)));
        statuses
    }
}

fn add_row(rows: &mut Vec<Row>, row: Row) {
    match rows.iter_mut().find(|entry| entry.has_same_key(&row)) {
        Some(entry) => entry.sums = entry.sums.merge(row.sums),
        None => rows.push(row),
    }
}

// === impl Row ===

impl Row {
    /// Returns whether the row's status is a success.
    pub fn is_success(&self) -> bool {
        self.status.outcome() == Outcome::Success
    }

    pub(crate) fn has_same_key(&self, other: &Row) -> bool {
        (self.status, self.set) == (other.status, other.set)
    }
}

// === impl Sums ===

impl Sums {
    /// Returns the wrapping sum of `self` and `other`.
    pub fn merge(self, other: Sums) -> Sums {
        self.combine(other, u64::wrapping_add)
    }

    pub(crate) fn combine(self, other: Sums, operation: impl Fn(u64, u64) -> u64) -> Sums {
        Sums {
            requests: operation(self.requests, other.requests),
            micros: operation(self.micros, other.micros),
            body_micros: operation(self.body_micros, other.body_micros),
            bytes: operation(self.bytes, other.bytes),
        }
    }
}

impl<'a> Sum<&'a Row> for Sums {
    fn sum<I: Iterator<Item = &'a Row>>(rows: I) -> Sums {
        rows.fold(Sums::default(), |sum, row| sum.merge(row.sums))
    }
}
