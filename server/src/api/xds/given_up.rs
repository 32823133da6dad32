//! Counts the calls that ended at an Envoy without an outcome (pure).
//!
//! When a caller gives up a call, Envoy reports neither a success nor an error. So the calls given
//! up are those that were issued, have no outcome, and are not in progress. The count is a lower
//! bound:
//!
//! - An HTTP call succeeds with its response headers, and is in progress until its body ends.
//! - A failed connection is an error without an issued call.
//! - Calls from before the first report have an outcome, but were not seen as issued.

use trimtab_proto::xds::load_stats::v3::UpstreamLocalityStats;

/// The calls of one Envoy to one instance that were issued and have no outcome yet.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OpenCalls {
    open: u64,
    /// Those that were not in progress in the last report.
    missing: u64,
}

impl OpenCalls {
    /// Adds a report, and returns the calls that were given up.
    ///
    /// Envoy reads its counters one after the other, so a call that starts or ends meanwhile is
    /// missing in one report. A call counts when it is missing in two.
    pub(super) fn add(&mut self, stats: &UpstreamLocalityStats) -> u64 {
        let open = (self.open.saturating_add(stats.total_issued_requests))
            .saturating_sub(stats.total_successful_requests)
            .saturating_sub(stats.total_error_requests);
        let missing = open.saturating_sub(stats.total_requests_in_progress);
        let given_up = missing.min(self.missing);
        self.open = open - given_up;
        self.missing = missing - given_up;
        given_up
    }

    pub(super) fn is_empty(self) -> bool {
        self.open == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each report has the issued, successful and failed calls, and those in progress.
    fn given_up(reports: &[[u64; 4]]) -> Vec<u64> {
        let mut calls = OpenCalls::default();
        let counts = reports
            .iter()
            .map(|&[issued, successful, failed, in_progress]| {
                calls.add(&UpstreamLocalityStats {
                    total_issued_requests: issued,
                    total_successful_requests: successful,
                    total_error_requests: failed,
                    total_requests_in_progress: in_progress,
                    ..UpstreamLocalityStats::default()
                })
            });
        counts.collect()
    }

    #[test]
    fn call_that_is_given_up_counts_once() {
        let one = [[1, 0, 0, 1], [0, 0, 0, 1], [0; 4], [0; 4], [0; 4]];
        assert_eq!(given_up(&one), [0, 0, 0, 1, 0]);
        assert_eq!(given_up(&[[10, 0, 0, 5]; 4]), [0, 5, 10, 10]);
    }

    #[test]
    fn refused_connections_hide_no_later_call() {
        let reports = [[0, 0, 300, 0], [2, 0, 0, 0], [0; 4]];
        assert_eq!(given_up(&reports), [0, 0, 2]);
    }

    #[test]
    fn healthy_calls_never_count() {
        for (what, reports) in [
            ("slow", [[1, 0, 0, 1], [0, 0, 0, 1], [0, 1, 0, 0], [0; 4]]),
            ("long body", [[1, 1, 0, 1], [0, 0, 0, 1], [0; 4], [0; 4]]),
            (
                "race",
                [[9, 8, 0, 0], [9, 10, 0, 0], [9, 8, 0, 0], [0, 1, 0, 0]],
            ),
            ("reconnect", [[5, 9, 0, 7], [0, 2, 0, 3], [0; 4], [0; 4]]),
        ] {
            assert_eq!(given_up(&reports), [0; 4], "{what}");
        }
    }
}
