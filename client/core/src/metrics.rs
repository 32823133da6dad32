//! Request and endpoint metrics. See `trimtab_client::guide` for the full list.
//!
//! The request path creates its metric handles once and reuses them. A recorder installed afterward
//! doesn't receive those metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Histogram, Label, SharedString, counter, gauge, histogram};

use crate::outcome::Outcome;

/// Request metrics for one group.
#[derive(Debug)]
pub(crate) struct GroupMetrics {
    requests: RequestCounters,
    seconds: Histogram,
}

/// Request counters, by outcome.
#[derive(Debug, Clone)]
pub(crate) struct RequestCounters {
    success: Counter,
    client_error: Counter,
    failure: Counter,
    overloaded: Counter,
    canceled: Counter,
}

/// Endpoint gauges for one service.
#[derive(Debug)]
pub(crate) struct EndpointSetMetrics {
    service: Arc<str>,
    /// The most recently published values.
    groups: BTreeMap<Arc<str>, EndpointCounts>,
}

/// A group's endpoint counts, by state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct EndpointCounts {
    pub(crate) connected: usize,
    pub(crate) connecting: usize,
    pub(crate) disconnected: usize,
    pub(crate) ejected: usize,
    pub(crate) avoided: usize,
    /// Whether the group is in panic mode, where ejected endpoints also receive traffic.
    pub(crate) in_panic: bool,
}

// === impl GroupMetrics ===

impl GroupMetrics {
    pub(crate) fn new(service: &Arc<str>, group: &Arc<str>) -> Self {
        let labels = group_labels(service, group);
        Self {
            requests: RequestCounters::new("trimtab_client_requests_total", &labels),
            seconds: histogram!("trimtab_client_request_duration_seconds", labels),
        }
    }

    pub(crate) fn record(&self, outcome: Outcome, latency: Duration) {
        self.requests.record(outcome);
        self.seconds.record(latency);
    }
}

// === impl RequestCounters ===

impl RequestCounters {
    pub(crate) fn for_instance(service: &Arc<str>, group: &Arc<str>, id: &Arc<str>) -> Self {
        let labels = with_label(&group_labels(service, group), "instance", Arc::clone(id));
        Self::new("trimtab_client_instance_requests_total", &labels)
    }

    fn new(name: &'static str, labels: &[Label]) -> Self {
        let counter = |outcome| counter!(name, with_label(labels, "outcome", outcome));
        Self {
            success: counter("success"),
            client_error: counter("client_error"),
            failure: counter("failure"),
            overloaded: counter("overloaded"),
            canceled: counter("canceled"),
        }
    }

    pub(crate) fn record(&self, outcome: Outcome) {
        let counter = match outcome {
            Outcome::Success => &self.success,
            Outcome::ClientError => &self.client_error,
            Outcome::Failure | Outcome::Reset | Outcome::ConnectionLost => &self.failure,
            Outcome::Overloaded => &self.overloaded,
            Outcome::Superseded
            | Outcome::Canceled
            | Outcome::Abandoned
            | Outcome::UploadFailed => &self.canceled,
            Outcome::NotSent => return,
        };
        counter.increment(1);
    }
}

// === impl EndpointSetMetrics ===

impl EndpointSetMetrics {
    pub(crate) fn new(service: &Arc<str>) -> Self {
        Self {
            service: Arc::clone(service),
            groups: BTreeMap::new(),
        }
    }

    pub(crate) fn record_ejection(&self, group: &Arc<str>, reason: &'static str) {
        let labels = with_label(&group_labels(&self.service, group), "reason", reason);
        counter!("trimtab_client_ejections_total", labels).increment(1);
    }

    /// Updates the gauges that changed, and zeroes them for groups that were removed.
    pub(crate) fn update(
        &mut self,
        revision: u64,
        unreachable_weight: u32,
        groups: BTreeMap<Arc<str>, EndpointCounts>,
    ) {
        let service = vec![Label::new("service", Arc::clone(&self.service))];
        gauge!("trimtab_client_revision", service.clone()).set(revision as f64);
        let unreachable = f64::from(unreachable_weight) / 10_000.0;
        gauge!("trimtab_client_unreachable_weight_ratio", service).set(unreachable);

        let removed = self
            .groups
            .keys()
            .filter(|group| !groups.contains_key(*group))
            .map(|group| (group, EndpointCounts::default()));
        let current = groups.iter().map(|(group, counts)| (group, *counts));
        for (group, counts) in removed.chain(current) {
            if self.groups.get(group) != Some(&counts) {
                self.set(group, counts);
            }
        }

        self.groups = groups;
    }

    fn set(&self, group: &Arc<str>, counts: EndpointCounts) {
        let labels = group_labels(&self.service, group);
        for (state, count) in [
            ("connected", counts.connected),
            ("connecting", counts.connecting),
            ("disconnected", counts.disconnected),
        ] {
            let labels = with_label(&labels, "state", state);
            gauge!("trimtab_client_instances", labels).set(count as f64);
        }

        gauge!("trimtab_client_ejected_instances", labels.clone()).set(counts.ejected as f64);
        gauge!("trimtab_client_avoided_instances", labels.clone()).set(counts.avoided as f64);
        gauge!("trimtab_client_panic_mode", labels).set(f64::from(u8::from(counts.in_panic)));
    }
}

fn group_labels(service: &Arc<str>, group: &Arc<str>) -> Vec<Label> {
    vec![
        Label::new("service", Arc::clone(service)),
        Label::new("group", Arc::clone(group)),
    ]
}

fn with_label(labels: &[Label], name: &'static str, value: impl Into<SharedString>) -> Vec<Label> {
    let mut labels = labels.to_vec();
    labels.push(Label::new(name, value));
    labels
}
