//! Recent events that moved calls between instances: changes of routes, and losses of instances.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use trimtab_load::load::LOAD_WINDOW;
use trimtab_registry::name::ServiceName;

use crate::callers::reports::report_limit::REPORT_INTERVAL;

/// Time after a change of the route until the window has only newer calls.
const SETTLE_TIME: Duration = LOAD_WINDOW.saturating_add(REPORT_INTERVAL);

/// How long a loss of instances is remembered.
const LOSS_RETENTION: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct Disruptions(Mutex<Events>);

#[derive(Debug, Default)]
struct Events {
    /// Routes that changed within [`SETTLE_TIME`], and when; the oldest first.
    rerouted: VecDeque<(Duration, ServiceName)>,
    /// Services with a group that has a weight but no ready instance.
    unserved: HashSet<ServiceName>,
    losses: HashMap<ServiceName, CapacityLoss>,
}

/// A loss of instances in a service that has only one group with weight.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CapacityLoss {
    /// When the last of these instances stopped sending keepalives.
    pub at: Duration,
    /// The capacity of the group before.
    pub capacity: u64,
}

impl Disruptions {
    /// The route of a service changed.
    pub fn rerouted(&self, now: Duration, service: &ServiceName) {
        let mut events = self.0.lock();
        // Its capacity was that of another group.
        events.losses.remove(service);

        while let Some((at, _)) = events.rerouted.front()
            && now.saturating_sub(*at) >= SETTLE_TIME
        {
            events.rerouted.pop_front();
        }
        events.rerouted.push_back((now, service.clone()));
    }

    /// Records whether all groups with weight have a ready instance. When they have one again,
    /// calls go to other groups than before, as after a change of the route.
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

    /// Records that instances of the only group with weight stopped sending keepalives. `capacity`
    /// is the capacity of the group before that.
    pub fn lost(&self, now: Duration, service: &ServiceName, capacity: u64) {
        let losses = &mut self.0.lock().losses;
        losses.retain(|_, loss| now.saturating_sub(loss.at) < LOSS_RETENTION);

        let before = losses.get(service).map_or(0, |loss| loss.capacity);
        let capacity = capacity.max(before);
        losses.insert(service.clone(), CapacityLoss { at: now, capacity });
    }

    /// The last loss of instances, if it was within 10 minutes.
    pub fn loss(&self, now: Duration, service: &ServiceName) -> Option<CapacityLoss> {
        let loss = self.0.lock().losses.get(service).copied();
        loss.filter(|loss| now.saturating_sub(loss.at) < LOSS_RETENTION)
    }

    /// Time until the window has no call from before the last change of the route.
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
    fn window_settles_anew_when_a_group_with_weight_is_ready_again() {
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
    fn window_has_no_call_from_before_a_change_eleven_seconds_later() {
        let disruptions = Disruptions::default();
        assert_eq!(disruptions.settles_within(at(5), &catalog()), at(0));
        disruptions.rerouted(at(5), &catalog());
        disruptions.rerouted(at(10), &catalog());
        assert_eq!(disruptions.settles_within(at(10), &catalog()), at(11));
        assert_eq!(disruptions.settles_within(at(20), &catalog()), at(1));
        assert_eq!(disruptions.settles_within(at(21), &catalog()), at(0));
    }
}
