//! Tracks recent events that redistribute traffic: route changes and instance failures.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use trimtab_load::load::LOAD_WINDOW;
use trimtab_registry::name::ServiceName;

use crate::callers::reports::report_limit::REPORT_INTERVAL;

/// How long after a route change the load window can still contain earlier requests.
const SETTLE_TIME: Duration = LOAD_WINDOW.saturating_add(REPORT_INTERVAL);

/// How long to remember a capacity loss.
const LOSS_RETENTION: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct Disruptions(Mutex<Events>);

#[derive(Debug, Default)]
struct Events {
    /// Route changes within the last [`SETTLE_TIME`], oldest first.
    rerouted: VecDeque<(Duration, ServiceName)>,
    /// Services in which an active group has no ready instances.
    unserved: HashSet<ServiceName>,
    losses: HashMap<ServiceName, CapacityLoss>,
}

/// Instance failures in a service with a single active group.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CapacityLoss {
    /// When the most recently failed instance stopped sending keepalives.
    pub at: Duration,
    /// The group's capacity before the failures.
    pub capacity: u64,
}

impl Disruptions {
    /// Records a route change.
    pub fn rerouted(&self, now: Duration, service: &ServiceName) {
        let mut events = self.0.lock();
        // Any recorded capacity loss refers to the previously active group.
        events.losses.remove(service);

        while let Some((at, _)) = events.rerouted.front()
            && now.saturating_sub(*at) >= SETTLE_TIME
        {
            events.rerouted.pop_front();
        }
        events.rerouted.push_back((now, service.clone()));
    }

    /// Records whether every active group has a ready instance.
    ///
    /// Recovery moves traffic between groups, so it's treated as a route change.
    pub fn served(&self, now: Duration, service: &ServiceName, is_served: bool) {
        if !is_served {
            self.0.lock().unserved.insert(service.clone());
            return;
        }

        let was_unserved = self.0.lock().unserved.remove(service);
        if was_unserved {
            self.rerouted(now, service);
        }
    }

    /// Records that instances in the only active group stopped sending keepalives. `capacity` is
    /// the group's capacity beforehand.
    pub fn lost(&self, now: Duration, service: &ServiceName, capacity: u64) {
        let losses = &mut self.0.lock().losses;
        losses.retain(|_, loss| now.saturating_sub(loss.at) < LOSS_RETENTION);

        let before = losses.get(service).map_or(0, |loss| loss.capacity);
        let capacity = capacity.max(before);
        losses.insert(service.clone(), CapacityLoss { at: now, capacity });
    }

    /// Returns the service's latest capacity loss, if it occurred in the last 10 minutes.
    pub fn loss(&self, now: Duration, service: &ServiceName) -> Option<CapacityLoss> {
        let loss = self.0.lock().losses.get(service).copied();
        loss.filter(|loss| now.saturating_sub(loss.at) < LOSS_RETENTION)
    }

    /// Returns how long until the load window only contains requests made after the last route
    /// change.
    pub fn settles_within(&self, now: Duration, service: &ServiceName) -> Duration {
        let events = self.0.lock();
        let mut newest_first = events.rerouted.iter().rev();
        let last = newest_first.find(|(_, rerouted)| rerouted == service);
        last.map_or(Duration::ZERO, |(at, _)| {
            SETTLE_TIME.saturating_sub(now.saturating_sub(*at))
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
        disruptions.served(at(5), &catalog(), true);
        disruptions.served(at(6), &catalog(), false);
        assert_eq!(disruptions.settles_within(at(6), &catalog()), at(0));
        disruptions.served(at(30), &catalog(), true);
        assert_eq!(disruptions.settles_within(at(31), &catalog()), at(10));
    }

    #[test]
    fn loss_is_measured_by_the_capacity_before_the_first_instance_left() {
        let disruptions = Disruptions::default();
        disruptions.lost(at(5), &catalog(), 1_000);
        disruptions.lost(at(15), &catalog(), 700);
        let loss = disruptions.loss(at(20), &catalog()).expect("remembered");
        assert_eq!((loss.at, loss.capacity), (at(15), 1_000));
        assert_eq!(disruptions.loss(at(615), &catalog()), None);
        disruptions.lost(at(700), &catalog(), 1_000);
        disruptions.rerouted(at(701), &catalog());
        assert_eq!(disruptions.loss(at(702), &catalog()), None);
    }

    #[test]
    fn window_settles_eleven_seconds_after_a_route_change() {
        let disruptions = Disruptions::default();
        assert_eq!(disruptions.settles_within(at(5), &catalog()), at(0));
        disruptions.rerouted(at(5), &catalog());
        disruptions.rerouted(at(10), &catalog());
        assert_eq!(disruptions.settles_within(at(10), &catalog()), at(11));
        assert_eq!(disruptions.settles_within(at(20), &catalog()), at(1));
        assert_eq!(disruptions.settles_within(at(21), &catalog()), at(0));
    }
}
