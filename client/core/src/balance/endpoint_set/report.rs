//! Metrics and logging for a service's endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use crate::balance::avoidance::Avoidance;
use crate::balance::endpoint::Connection;
use crate::balance::endpoint_set::EndpointSet;
use crate::balance::endpoint_stats::ConnectionState;
use crate::balance::fallback::Fallback;
use crate::balance::outlier_detection::{EjectionChange, EjectionReason};
use crate::metrics::EndpointCounts;

impl<C: Connection> EndpointSet<C> {
    pub(super) fn report_ejection(&self, change: &EjectionChange) {
        let service = &*self.service;
        let group = &*change.group;
        let instance = &*change.id;

        let Some((reason, duration)) = change.ejected else {
            tracing::info!(service, group, instance, "ejection ended");
            return;
        };

        let (reason, why) = match reason {
            EjectionReason::ConsecutiveFailures(failures) => {
                let why = format!("{failures} consecutive requests failed");
                ("consecutive_failures", why)
            }
            EjectionReason::SuccessRate { observed, mean } => {
                let observed = observed * 100.0;
                let mean = mean * 100.0;
                let why = format!("success rate is {observed:.1}% (group average {mean:.1}%)");
                ("success_rate", why)
            }
        };

        tracing::warn!(service, group, instance, ?duration, why, "instance ejected");
        self.metrics.record_ejection(&change.group, reason);
    }

    pub(super) fn update_metrics(&mut self, now: Instant) {
        let Some(fallback) = &self.fallback else {
            return;
        };

        let mut groups: BTreeMap<Arc<str>, EndpointCounts> = BTreeMap::new();
        let mut unreachable_weight = 0;
        for group in &self.view.groups {
            let counts = groups.entry(Arc::clone(&group.name)).or_default();
            counts.in_panic = fallback.in_panic.contains(&group.name);
            if fallback.unreachable.contains(&group.name) {
                unreachable_weight += group.weight;
            }
        }

        let avoidance = Avoidance::new(self.view.policy.balancing, self.endpoints.values());
        for endpoint in self.endpoints.values() {
            let counts = groups.entry(Arc::clone(&endpoint.group)).or_default();
            match endpoint.connection.state() {
                ConnectionState::Connected => counts.connected += 1,
                ConnectionState::Connecting => counts.connecting += 1,
                ConnectionState::Reconnecting | ConnectionState::Disconnected => {
                    counts.disconnected += 1
                }
            }
            counts.ejected += usize::from(endpoint.is_ejected());
            counts.avoided += usize::from(avoidance.avoids(endpoint, now));
        }

        let revision = self.view.revision;
        self.metrics.update(revision, unreachable_weight, groups);
    }

    /// Logs changes in the fallback state.
    pub(super) fn log_fallback(&mut self, fallback: &Fallback) {
        let before = self.fallback.replace(fallback.clone());
        if before.as_ref() == Some(fallback) {
            return;
        }

        let service = &*self.service;
        let revision = self.view.revision;
        let level = fallback.level;
        let unreachable = &fallback.unreachable;
        if fallback.is_degraded() {
            tracing::warn!(
                service, revision, %level, ?unreachable,
                "unable to route traffic according to the weights"
            );
        } else if before.is_some_and(|before| before.is_degraded()) {
            tracing::info!(service, revision, "all weighted groups are reachable again");
        }
    }
}
