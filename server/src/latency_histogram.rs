//! Shared buckets for the replica's internal latency histograms.

use prometheus_client::metrics::histogram::Histogram;

/// Returns an empty histogram with buckets in seconds.
pub(crate) fn new() -> Histogram {
    Histogram::new([0.000_25, 0.001, 0.002_5, 0.01, 0.025, 0.1, 0.25, 1.0, 5.0])
}
