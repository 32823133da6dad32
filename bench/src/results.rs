//! Collects measurements across rounds and backends.

use serde::Serialize;

/// Every backend's values for one workload, case and metric.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Row {
    pub(crate) workload: &'static str,
    /// The parameters of the measurement, for example "1 replica, 64 in flight".
    pub(crate) case: String,
    /// The metric's name and unit, for example "latency p99 (ms)".
    pub(crate) metric: &'static str,
    pub(crate) values: Vec<Values>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Values {
    pub(crate) backend: &'static str,
    pub(crate) by_round: Vec<f64>,
}

/// Identifies a [`Row`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowKey<'a> {
    pub(crate) workload: &'static str,
    pub(crate) case: &'a str,
    pub(crate) metric: &'static str,
}

/// A summary of one backend's values across rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Spread {
    pub(crate) min: f64,
    pub(crate) median: f64,
    pub(crate) max: f64,
}

/// All result rows, in insertion order.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Results {
    pub(crate) rows: Vec<Row>,
}

impl Results {
    pub(crate) fn add(&mut self, backend: &'static str, key: RowKey<'_>, value: f64) {
        let index = match self.rows.iter().position(|row| row.has_key(key)) {
            Some(index) => index,
            None => {
                self.rows.push(Row {
                    workload: key.workload,
                    case: key.case.to_owned(),
                    metric: key.metric,
                    values: Vec::new(),
                });
                self.rows.len() - 1
            }
        };

        let values = &mut self.rows[index].values;
        match values.iter_mut().find(|values| values.backend == backend) {
            Some(values) => values.by_round.push(value),
            None => values.push(Values {
                backend,
                by_round: vec![value],
            }),
        }
    }

    /// Returns a backend's median across rounds, or `None` if it has no data.
    pub(crate) fn median(&self, backend: &str, key: RowKey<'_>) -> Option<f64> {
        let row = self.rows.iter().find(|row| row.has_key(key))?;
        Some(row.spread(backend)?.median)
    }
}

impl Row {
    fn has_key(&self, key: RowKey<'_>) -> bool {
        self.workload == key.workload && self.case == key.case && self.metric == key.metric
    }

    /// Returns a backend's minimum, median and maximum across rounds, or `None` if it has no data.
    pub(crate) fn spread(&self, backend: &str) -> Option<Spread> {
        let values = self
            .values
            .iter()
            .find(|values| values.backend == backend)?;
        let mut sorted = values.by_round.clone();
        sorted.sort_by(f64::total_cmp);

        let min = *sorted.first()?;
        let max = *sorted.last()?;
        let lower = (sorted.len() - 1) / 2;
        let upper = sorted.len() / 2;
        let median = f64::midpoint(sorted[lower], sorted[upper]);
        Some(Spread { min, median, max })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_are_aggregated_per_row_and_backend() {
        let mut results = Results::default();
        let key = RowKey {
            workload: "register",
            case: "1 replica",
            metric: "throughput (ops/s)",
        };
        for value in [1.0, 9.0, 3.0] {
            results.add("null", key, value);
        }
        results.add("etcd", key, 5.0);
        results.add("etcd", key, 6.0);

        assert_eq!(results.rows.len(), 1);
        let spread = Spread {
            min: 1.0,
            median: 3.0,
            max: 9.0,
        };
        assert_eq!(results.rows[0].spread("null"), Some(spread));
        let median = |backend| results.median(backend, key);
        assert_eq!(median("etcd"), Some(5.5));
        assert_eq!(median("trimtab"), None);
    }
}
