//! Collects the additional facts needed to describe a service and evaluate its alarms.

use std::time::Duration;

use trimtab_load::load::LOAD_WINDOW;
use trimtab_proto::v1::MassExpiry;
use trimtab_registry::name::{InstanceId, ServiceName};
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use crate::monitor::Monitor;
use crate::monitor::background::EarlierRequests;
use crate::monitor::stored_state::StoredState;
use crate::wall_clock;

/// Facts about a service that are neither in its view nor in its load.
#[derive(Debug, Default)]
pub(crate) struct ServiceDetails {
    /// The window over which requests are counted.
    pub(crate) window: Duration,
    /// Time until the window no longer includes requests from before the latest route change.
    pub(crate) time_until_settled: Duration,
    /// Time remaining for instances to re-register after a restore.
    pub(crate) settle_remaining: Option<Duration>,
    pub(crate) mass_expiries: Vec<MassExpiry>,
    /// Instance IDs that were registered repeatedly, with their counts.
    pub(crate) contested_ids: Vec<(InstanceId, usize)>,
    /// Set if the group with 100% of traffic recently lost instances.
    pub(crate) capacity_loss: Option<RecentLoss>,
    pub(crate) requests: EarlierRequests,
    pub(crate) stored: StoredState,
    /// The current wall clock time.
    pub(crate) now: Timestamp,
}

/// A recent drop in a group's capacity.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecentLoss {
    pub(crate) prior_capacity: u64,
    /// Time since the latest instance failure.
    pub(crate) age: Duration,
}

impl ServiceDetails {
    pub(crate) fn new(
        monitor: &Monitor,
        registry: &Registry,
        service: &ServiceName,
        stored: StoredState,
        mass_expiries: Vec<MassExpiry>,
    ) -> ServiceDetails {
        let uptime = monitor.cluster.started.elapsed();
        ServiceDetails {
            window: uptime.min(LOAD_WINDOW),
            time_until_settled: monitor
                .callers
                .disruptions
                .time_until_settled(uptime, service),
            settle_remaining: monitor.cluster.settle_remaining(),
            capacity_loss: monitor
                .callers
                .disruptions
                .recent_capacity_loss(uptime, service)
                .map(|loss| RecentLoss {
                    prior_capacity: loss.prior_capacity,
                    age: uptime.saturating_sub(loss.at),
                }),
            mass_expiries,
            contested_ids: monitor.instances.keepalives.contested_ids(service),
            requests: monitor.earlier_requests(registry, service),
            stored,
            now: wall_clock::now(),
        }
    }
}
