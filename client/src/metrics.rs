//! Metrics of retries. `trimtab_client::guide` lists all metrics.

use std::sync::Arc;

use metrics::{Counter, Label, counter};

/// Calls to one service that needed more than one attempt, or got no endpoint.
#[derive(Debug)]
pub(crate) struct ServiceMetrics {
    service: Arc<str>,
    /// Retries of attempts that the endpoint did not receive.
    pub(crate) not_sent: Counter,
    /// Retries after a failure.
    pub(crate) failed: Counter,
    pub(crate) hedged: Counter,
    /// Retries and hedges that the budget refused.
    pub(crate) throttled: Counter,
    /// Calls that ended without an endpoint.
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

    /// Counts a retry or hedge of a call to `group` that was sent to another group.
    pub(crate) fn retried_in_other_group(&self, group: &Arc<str>) {
        let labels = vec![
            Label::new("service", Arc::clone(&self.service)),
            Label::new("group", Arc::clone(group)),
        ];
        counter!("trimtab_client_cross_group_retries_total", labels).increment(1);
    }
}
