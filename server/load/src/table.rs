//! The table of calls to one release: by method, status and set of buckets.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::Sum;
use std::sync::Arc;

use trimtab_proto::requests::{BUCKET_SETS, Outcome, Status, method};
use trimtab_proto::v1::{MethodRequests, MethodStatus, RequestCount};

/// The name of a method.
pub type Method = Arc<str>;

/// The rows of each method. A method has one row for each status and set.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Table(BTreeMap<Method, Vec<Row>>);

/// The calls of one method that ended alike.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Row {
    /// The status with which the calls ended.
    pub status: Status,
    /// The set of the calls' bucket, below [`BUCKET_SETS`]. `None` if the calls are not sticky.
    pub set: Option<u8>,
    /// The number, the latency and the size of the calls.
    pub sums: Sums,
}

/// Sums over some calls. They wrap around, so that the difference of two totals is exact.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Sums {
    /// The number of calls.
    pub requests: u64,
    /// The time until their response headers.
    pub micros: u64,
    /// The time from their response headers to the end of their responses.
    pub body_micros: u64,
    /// The size of their response bodies.
    pub bytes: u64,
}

// === impl Table ===

impl Table {
    /// Reads a table. An invalid name counts as "other", and an invalid set as none.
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

    /// Converts the table into messages for another replica.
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

    /// Adds calls. An invalid name counts as "other".
    pub fn add(&mut self, method: &str, row: Row) {
        match self.0.get_mut(method) {
            Some(rows) => add_row(rows, row),
            None if method::is_valid(method) => drop(self.0.insert(method.into(), vec![row])),
            None => self.add(method::OTHER, row),
        }
    }

    /// Adds all calls of another table.
    pub fn merge(&mut self, other: &Table) {
        for (method, rows) in other.methods() {
            let known = self.0.entry(Arc::clone(method)).or_default();
            for row in rows {
                add_row(known, *row);
            }
        }
    }

    /// Subtracts the calls of an earlier table, and drops the rows that have not grown. A row whose
    /// sums have fallen has begun again at 0, so it is kept as it is.
    pub fn subtract(&mut self, earlier: &Table) {
        self.retain(|method, row| {
            if let Some(old) = earlier
                .rows_for(method)
                .iter()
                .find(|old| old.has_same_key(row))
            {
                let delta = row.sums.combine(old.sums, u64::wrapping_sub);
                let differences = [delta.requests, delta.micros, delta.body_micros, delta.bytes];
                // Sums wrap around, so a difference in the upper half of the range is a fall.
                if differences.iter().all(|sum| *sum < u64::MAX / 2) {
                    row.sums = delta;
                }
            }
            row.sums != Sums::default()
        });
    }

    /// The same calls under other names.
    pub fn renamed<'a>(&'a self, name: impl Fn(&'a str) -> &'a str) -> Table {
        let mut renamed = Table::default();
        for (method, rows) in self.methods() {
            for row in rows {
                renamed.add(name(method), *row);
            }
        }
        renamed
    }

    /// The number of all calls.
    pub fn requests(&self) -> u64 {
        self.rows().sum::<Sums>().requests
    }

    /// Keeps only some rows. `keep` may change their sums.
    pub fn retain(&mut self, mut keep: impl FnMut(&str, &mut Row) -> bool) {
        self.0.retain(|method, rows| {
            rows.retain_mut(|row| keep(method, row));
            !rows.is_empty()
        });
    }

    /// The methods with their rows, by name.
    pub fn methods(&self) -> impl ExactSizeIterator<Item = (&Method, &[Row])> {
        self.0.iter().map(|(method, rows)| (method, &rows[..]))
    }

    /// The rows of one method.
    pub fn rows_for(&self, method: &str) -> &[Row] {
        self.0.get(method).map_or(&[], |rows| rows)
    }

    /// The rows of all methods.
    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.0.values().flatten()
    }

    /// Whether one set of sticky users has over nine tenths of the calls with some statuses.
    pub fn is_dominated_by_one_set(&self, is_selected: impl Fn(Status) -> bool) -> bool {
        let rows = || self.rows().filter(|row| is_selected(row.status));
        let all = rows().sum::<Sums>().requests;
        (0..BUCKET_SETS).any(|set| {
            let set_sums: Sums = rows().filter(|row| row.set == Some(set)).sum();
            set_sums.requests as f64 > 0.9 * all as f64
        })
    }

    /// The calls with some outcomes by method and status: failures first, then the most frequent.
    pub fn statuses(&self, is_selected: impl Fn(Outcome) -> bool) -> Vec<MethodStatus> {
        let mut all = Vec::new();
        for (method, rows) in self.methods() {
            let mut by_status: BTreeMap<Status, Sums> = BTreeMap::new();
            for row in rows
                .iter()
                .filter(|row| row.sums.requests > 0 && is_selected(row.status.outcome()))
            {
                let sums = by_status.entry(row.status).or_default();
                *sums = sums.merge(row.sums);
            }

            all.extend(by_status.into_iter().map(|(status, sums)| MethodStatus {
                method: method.to_string(),
                status: status.to_string(),
                is_failure: status.outcome() == Outcome::Failure,
                requests: sums.requests,
                method_requests: rows.iter().sum::<Sums>().requests,
            }));
        }

        all.sort_by_key(|entry| Reverse((entry.is_failure, entry.requests)));
        all
    }
}

fn add_row(rows: &mut Vec<Row>, row: Row) {
    match rows.iter_mut().find(|known| known.has_same_key(&row)) {
        Some(known) => known.sums = known.sums.merge(row.sums),
        None => rows.push(row),
    }
}

// === impl Row ===

impl Row {
    /// Whether these calls have succeeded.
    pub fn is_success(&self) -> bool {
        self.status.outcome() == Outcome::Success
    }

    pub(crate) fn has_same_key(&self, other: &Row) -> bool {
        (self.status, self.set) == (other.status, other.set)
    }
}

// === impl Sums ===

impl Sums {
    /// The sum of both.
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
