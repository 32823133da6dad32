//! Retry metrics. See `trimtab_client::guide` for the full list of metrics.

use std::sync::Arc;

use metrics::{Counter, Label, counter};

/// Per-service counters for retries, hedges and requests that found no endpoint.
#[derive(Debug)]
pub(crate) struct ServiceMetrics {
    service: Arc<str>,
    /// Transparent retries, after attempts that never reached the endpoint.
    pub(crate) not_sent: Counter,
    /// Retries after a failure.
    pub(crate) failed: Counter,
    pub(crate) hedged: Counter,
    /// Retries and hedges skipped because the budget was exhausted.
    pub(crate) throttled: Counter,
    /// Requests that failed because no endpoint was available.
    pub(crate) no_instance: Counter,
}

impl ServiceMetrics {
    pub(crate) fn new(service: &Arc<str>) -> Self {
        let label = || Label::new("service", Arc::clone(service));
        let retries = |reason| {
            let labels = vec![label(), Label::new("reason", reason)];
            counter!("trimtab_client_retries_total", labels)
        };
        Self {
            service: Arc::clone(service),
            not_sent: retries("not_sent"),
            failed: retries("failed"),
            hedged: retries("hedged"),
            throttled: counter!("trimtab_client_retries_throttled_total", vec![label()]),
            no_instance: counter!("trimtab_client_no_instance_requests_total", vec![label()]),
        }
    }

    /// Counts a retry or hedge that failed over from `group` to another group.
    pub(crate) fn record_cross_group_retry(&self, group: &Arc<str>) {
        let labels = vec![
            Label::new("service", Arc::clone(&self.service)),
            Label::new("group", Arc::clone(group)),
        ];
        counter!("trimtab_client_cross_group_retries_total", labels).increment(1);
    }
}
