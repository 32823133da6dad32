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

/// All result rows, in insertion order.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Results {
    pub(crate) rows: Vec<Row>,
}

impl Results {
    pub(crate) fn add(
        &mut self,
        [workload, backend]: [&'static str; 2],
        case: &str,
        metric: &'static str,
        value: f64,
    ) {
        let rows = &mut self.rows;
        let is_same =
            |row: &Row| (row.workload, &*row.case, row.metric) == (workload, case, metric);
        let index = rows.iter().position(is_same).unwrap_or_else(|| {
            rows.push(Row {
                workload,
                case: case.to_owned(),
                metric,
                values: Vec::new(),
            });
            rows.len() - 1
        });
        let values = &mut rows[index].values;
        match values.iter_mut().find(|values| values.backend == backend) {
            Some(values) => values.by_round.push(value),
            None => values.push(Values {
                backend,
                by_round: vec![value],
            }),
        }
    }

    /// Returns a backend's median across rounds, or `None` if it has no data.
    pub(crate) fn median(
        &self,
        backend: &str,
        workload: &str,
        case: &str,
        metric: &str,
    ) -> Option<f64> {
        let is_same =
            |row: &&Row| (row.workload, &*row.case, row.metric) == (workload, case, metric);
        let row = self.rows.iter().find(is_same)?;
        Some(row.spread(backend)?[1])
    }
}

impl Row {
    /// Returns a backend's minimum, median and maximum across rounds, or `None` if it has no data.
    pub(crate) fn spread(&self, backend: &str) -> Option<[f64; 3]> {
        let values = self
            .values
            .iter()
            .find(|values| values.backend == backend)?;
        let mut sorted = values.by_round.clone();
        sorted.sort_by(f64::total_cmp);
        let (min, max) = (*sorted.first()?, *sorted.last()?);
        let (lower, upper) = ((sorted.len() - 1) / 2, sorted.len() / 2);
        let median = f64::midpoint(sorted[lower], sorted[upper]);
        Some([min, median, max])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_are_aggregated_per_row_and_backend() {
        let mut results = Results::default();
        for value in [1.0, 9.0, 3.0] {
            results.add(
                ["register", "null"],
                "1 replica",
                "throughput (ops/s)",
                value,
            );
        }
        results.add(["register", "etcd"], "1 replica", "throughput (ops/s)", 5.0);
        results.add(["register", "etcd"], "1 replica", "throughput (ops/s)", 6.0);
        assert_eq!(results.rows.len(), 1);
        assert_eq!(results.rows[0].spread("null"), Some([1.0, 3.0, 9.0]));
        let median =
            |backend| results.median(backend, "register", "1 replica", "throughput (ops/s)");
        assert_eq!(median("etcd"), Some(5.5));
        assert_eq!(median("trimtab"), None);
    }
}
