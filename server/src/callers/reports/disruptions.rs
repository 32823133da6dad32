//! Tracks recent events that redistribute traffic: route changes and instance failures. Times are
//! measured from replica startup.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use trimtab_load::load::LOAD_WINDOW;
use trimtab_registry::name::ServiceName;

use crate::callers::reports::report_limit::REPORT_INTERVAL;

/// For this long after a route change, the load window may still include requests sent with the old
/// route.
const SETTLE_TIME: Duration = LOAD_WINDOW.saturating_add(REPORT_INTERVAL);

/// How long to remember a capacity loss.
const CAPACITY_LOSS_RETENTION: Duration = Duration::from_secs(600);

/// Each service's recent route changes and capacity losses.
#[derive(Debug, Default)]
pub struct Disruptions(Mutex<Events>);

#[derive(Debug, Default)]
struct Events {
    /// Route changes within the last [`SETTLE_TIME`], oldest first.
    route_changes: VecDeque<RouteChange>,
    /// Services in which an active group has no ready instances.
    unserved_services: HashSet<ServiceName>,
    capacity_losses: HashMap<ServiceName, CapacityLoss>,
}

#[derive(Debug)]
struct RouteChange {
    at: Duration,
    service: ServiceName,
}

/// Instance failures in a service with a single active group.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CapacityLoss {
    /// When the most recently failed instance stopped sending keepalives.
    pub at: Duration,
    /// The group's capacity before the failures.
    pub prior_capacity: u64,
}

impl Disruptions {
    /// Records a route change.
    pub fn record_route_change(&self, now: Duration, service: &ServiceName) {
        let mut events = self.0.lock();
        // Discard any recorded capacity loss. It describes the previously active group, and the new
        // route may use a different group.
        events.capacity_losses.remove(service);

        while let Some(oldest) = events.route_changes.front()
            && now.saturating_sub(oldest.at) >= SETTLE_TIME
        {
            events.route_changes.pop_front();
        }
        events.route_changes.push_back(RouteChange {
            at: now,
            service: service.clone(),
        });
    }

    /// Sets whether the service is fully served, meaning that every active group has a ready
    /// instance. When a group regains a ready instance, traffic moves back to it, so this is
    /// recorded as a route change.
    pub fn set_served(&self, now: Duration, service: &ServiceName, is_served: bool) {
        if !is_served {
            self.0.lock().unserved_services.insert(service.clone());
            return;
        }

        let was_unserved = self.0.lock().unserved_services.remove(service);
        if was_unserved {
            self.record_route_change(now, service);
        }
    }

    /// Records that instances in the only active group stopped sending keepalives.
    ///
    /// `prior_capacity` is the group's capacity before they stopped. If instances fail in
    /// succession, the highest `prior_capacity` is kept, so the failures count as one larger
    /// capacity loss.
    pub fn record_capacity_loss(&self, now: Duration, service: &ServiceName, prior_capacity: u64) {
        let capacity_losses = &mut self.0.lock().capacity_losses;
        capacity_losses.retain(|_, loss| now.saturating_sub(loss.at) < CAPACITY_LOSS_RETENTION);

        let recorded_capacity = capacity_losses
            .get(service)
            .map_or(0, |loss| loss.prior_capacity);
        let prior_capacity = prior_capacity.max(recorded_capacity);
        capacity_losses.insert(
            service.clone(),
            CapacityLoss {
                at: now,
                prior_capacity,
            },
        );
    }

    /// Returns the service's latest capacity loss, if it occurred in the last 10 minutes.
    pub fn recent_capacity_loss(
        &self,
        now: Duration,
        service: &ServiceName,
    ) -> Option<CapacityLoss> {
        let loss = self.0.lock().capacity_losses.get(service).copied();
        loss.filter(|loss| now.saturating_sub(loss.at) < CAPACITY_LOSS_RETENTION)
    }

    /// Returns how long until the load window only contains requests made after the last route
    /// change.
    pub fn time_until_settled(&self, now: Duration, service: &ServiceName) -> Duration {
        let events = self.0.lock();
        let mut newest_first = events.route_changes.iter().rev();
        let last_change = newest_first.find(|change| change.service == *service);
        last_change.map_or(Duration::ZERO, |change| {
            SETTLE_TIME.saturating_sub(now.saturating_sub(change.at))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn catalog() -> ServiceName {
        ServiceName::parse("catalog").expect("valid")
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn settle_time_restarts_when_an_active_group_recovers() {
        let disruptions = Disruptions::default();
        disruptions.set_served(at(5), &catalog(), true);
        disruptions.set_served(at(6), &catalog(), false);
        assert_eq!(disruptions.time_until_settled(at(6), &catalog()), at(0));
        disruptions.set_served(at(30), &catalog(), true);
        assert_eq!(disruptions.time_until_settled(at(31), &catalog()), at(10));
    }

    #[test]
    fn loss_is_measured_by_the_capacity_before_the_first_instance_left() {
        let disruptions = Disruptions::default();
        disruptions.record_capacity_loss(at(5), &catalog(), 1_000);
        disruptions.record_capacity_loss(at(15), &catalog(), 700);
        let loss = disruptions
            .recent_capacity_loss(at(20), &catalog())
            .expect("remembered");
        assert_eq!((loss.at, loss.prior_capacity), (at(15), 1_000));
        assert_eq!(disruptions.recent_capacity_loss(at(615), &catalog()), None);
        disruptions.record_capacity_loss(at(700), &catalog(), 1_000);
        disruptions.record_route_change(at(701), &catalog());
        assert_eq!(disruptions.recent_capacity_loss(at(702), &catalog()), None);
    }

    #[test]
    fn window_settles_eleven_seconds_after_a_route_change() {
        let disruptions = Disruptions::default();
        assert_eq!(disruptions.time_until_settled(at(5), &catalog()), at(0));
        disruptions.record_route_change(at(5), &catalog());
        disruptions.record_route_change(at(10), &catalog());
        assert_eq!(disruptions.time_until_settled(at(10), &catalog()), at(11));
        assert_eq!(disruptions.time_until_settled(at(20), &catalog()), at(1));
        assert_eq!(disruptions.time_until_settled(at(21), &catalog()), at(0));
    }
}
