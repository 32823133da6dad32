//! The warmup period that lets instances re-register after a cluster is recreated or restored.
//!
//! Each instance re-registers on its next keepalive. Until then, the list is incomplete and must
//! not replace the one that running callers already have. The period starts when applications first
//! connect, which can be long after the replica starts.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::mapping::is_eureka_instance;
use crate::api::Components;
use crate::wall_clock;

/// Twice Spring's default keepalive interval.
pub(super) const WARMUP_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Warmup {
    ends_at: OnceLock<Instant>,
    has_existing_clients: AtomicBool,
}

impl Warmup {
    /// Records that a client referred to a list or lease unknown to this replica.
    ///
    /// During warmup, this indicates that the cluster is replacing an earlier one.
    pub(super) fn record_existing_client(&self) {
        self.has_existing_clients.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_existing_clients(&self) -> bool {
        self.has_existing_clients.load(Ordering::Relaxed)
    }

    /// Returns whether warmup is in progress.
    ///
    /// The first call computes the deadline from registry state, so don't call this until the
    /// replica has caught up.
    pub(super) fn is_active(&self, components: &Components) -> bool {
        let ends_at = *self.ends_at.get_or_init(|| {
            Instant::now() + WARMUP_PERIOD.saturating_sub(time_since_first_registration(components))
        });
        Instant::now() < ends_at
    }
}

/// Estimates from service history how long this cluster has had Eureka instances.
fn time_since_first_registration(components: &Components) -> Duration {
    let registry = components.cluster.raft.registry();
    let services = registry.services().filter(|service| {
        service
            .instances()
            .any(|instance| is_eureka_instance(instance))
    });
    let oldest = services
        .flat_map(|service| service.history())
        .map(|change| change.at)
        .min();

    let age = oldest.map_or(Duration::ZERO, |at| {
        wall_clock::now().saturating_duration_since(at)
    });
    match components.cluster.settles_at {
        // After a restore, the history comes from the snapshot and predates this cluster. Cap the
        // age at the replica's uptime.
        Some(_) => age.min(components.cluster.started.elapsed()),
        None => age,
    }
}
