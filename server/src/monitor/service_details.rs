//! Collects the facts about a service that its description and its alarms need.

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
    /// Period over which calls are counted.
    pub(crate) window: Duration,
    /// Time until the period has no call from before the last change of the route.
    pub(crate) settles_within: Duration,
    /// After a restore: the time left for instances to register.
    pub(crate) settle_remaining: Option<Duration>,
    pub(crate) mass_expiries: Vec<MassExpiry>,
    /// Instance ids that were registered repeatedly, and how often.
    pub(crate) contested_ids: Vec<(InstanceId, usize)>,
    /// A loss of instances in the only group with weight: its capacity before, and the time since
    /// the last instance stopped sending keepalives.
    pub(crate) loss: Option<(u64, Duration)>,
    pub(crate) requests: EarlierRequests,
    pub(crate) stored: StoredState,
    /// The wall clock.
    pub(crate) now: Timestamp,
}

impl ServiceDetails {
    pub(crate) fn new(
        monitor: &Monitor,
        registry: &Registry,
        service: &ServiceName,
        stored: StoredState,
        mass_expiries: Vec<MassExpiry>,
    ) -> ServiceDetails {
        let now = monitor.cluster.started.elapsed();
        ServiceDetails {
            window: now.min(LOAD_WINDOW),
            settles_within: monitor.callers.disruptions.settles_within(now, service),
            settle_remaining: monitor.cluster.settle_remaining(),
            loss: monitor
                .callers
                .disruptions
                .loss(now, service)
                .map(|loss| (loss.capacity, now.saturating_sub(loss.at))),
            mass_expiries,
            contested_ids: monitor.instances.keepalives.contested(service),
            requests: monitor.earlier_requests(registry, service),
            stored,
            now: wall_clock::now(),
        }
    }
}
