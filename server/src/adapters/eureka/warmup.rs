//! The time in which the instances of a lost or restored cluster register again.
//!
//! Each does so at its next keepalive. Until then the list is incomplete, and must not replace that
//! of a running caller. The time begins when applications arrive, which can be long after the
//! start.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::mapping::is_eureka_instance;
use crate::api::Components;
use crate::wall_clock;

/// This is the time of two of Spring's keepalives.
pub(super) const WARMUP_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Warmup {
    end: OnceLock<Instant>,
    has_existing_clients: AtomicBool,
}

impl Warmup {
    /// Records a request that refers to a list or a lease that this replica does not know. In the
    /// first minute, it shows that the cluster replaces an earlier one.
    pub(super) fn record_existing_client(&self) {
        self.has_existing_clients.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_existing_clients(&self) -> bool {
        self.has_existing_clients.load(Ordering::Relaxed)
    }

    /// Call it only after the replica has caught up.
    pub(super) fn is_active(&self, components: &Components) -> bool {
        let end = *self
            .end
            .get_or_init(|| Instant::now() + WARMUP_PERIOD.saturating_sub(age(components)));
        Instant::now() < end
    }
}

/// How long this cluster has had instances of Eureka's API, as far as its history shows.
fn age(components: &Components) -> Duration {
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
        // The history is that of the snapshot.
        Some(_) => age.min(components.cluster.started.elapsed()),
        None => age,
    }
}
