//! Tracks the in-flight requests that callers report.
//!
//! Times such as `now` are measured from replica startup.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use trimtab_proto::internal::v1::RequestsInFlight;
use trimtab_registry::name::{GroupName, ServiceName};

use crate::callers::connected::{Caller, ConnectedCallers, ConnectionId, NAMED_MAX, NO_SECRET};
use crate::callers::kind::CallerKind;
use crate::sparse_map;

/// One caller's in-flight request counts by group, omitting zeros.
pub type RequestsByGroup = HashMap<(ServiceName, GroupName), u64>;

/// The reserved caller ID for requests recorded by [`ConnectedCallers::set_long_requests`].
pub const LONG_REQUESTS_ID: &str = "long calls";

/// How long a long-running request count stays valid. Envoy exports every second, so this tolerates
/// one missed export.
const LONG_REQUESTS_TTL: Duration = Duration::from_secs(3);

/// A group's long-running requests, according to one Envoy export.
#[derive(Debug)]
pub(super) struct LongRequests {
    count: u64,
    reported_at: Duration,
}

impl LongRequests {
    fn is_fresh(&self, now: Duration) -> bool {
        now < self.reported_at + LONG_REQUESTS_TTL
    }
}

impl ConnectedCallers {
    /// Registers a load report stream. This doesn't add to the caller count, because the caller was
    /// already counted when it opened its xDS stream.
    pub fn connect_reporter(&self, caller_id: String, name: String) -> ConnectionId {
        let mut table = self.lock();
        let connection = table.allocate_connection_id();
        let reporter = Caller::new(caller_id, NO_SECRET, name, CallerKind::client());
        table.reporters.insert(connection, reporter);
        connection
    }

    /// Updates a caller's in-flight counts for the given groups. Groups with a nonzero count must
    /// exist.
    pub fn set_in_flight(
        &self,
        connection: ConnectionId,
        requests: Vec<((ServiceName, GroupName), u64)>,
    ) {
        let table = &mut *self.lock();
        let Some(caller) = table.callers.get_mut(&connection) else {
            return;
        };

        for ((service, group), count) in requests {
            let key = (service.clone(), group);
            if count > 0 {
                caller.in_flight.insert(key, count);
                table.with_in_flight.insert((service, connection));
            } else if caller.in_flight.remove(&key).is_some() {
                let has_other_groups = caller.in_flight.keys().any(|(name, _)| *name == service);
                if !has_other_groups {
                    table.with_in_flight.remove(&(service, connection));
                }
            }
        }
        sparse_map::shrink(&mut caller.in_flight);
    }

    /// Replaces all of an xDS client's in-flight counts.
    pub fn replace_in_flight(&self, connection: ConnectionId, requests: RequestsByGroup) {
        let table = &mut *self.lock();
        if let Some(reporter) = table.reporters.get_mut(&connection) {
            let index_key = |(service, _): &(ServiceName, GroupName)| (service.clone(), connection);
            for key in reporter.in_flight.keys().map(index_key) {
                table.with_in_flight.remove(&key);
            }
            table.with_in_flight.extend(requests.keys().map(index_key));
            reporter.in_flight = requests;
        }
    }

    /// Records Envoy requests that have been in flight for at least a second.
    ///
    /// These supplement Envoy's load reports, which omit requests to a cluster or endpoint that has
    /// since been replaced.
    pub fn set_long_requests(&self, now: Duration, requests: RequestsByGroup) {
        let services = &mut self.lock().long_requests;
        services.retain(|_, groups| {
            groups.retain(|_, long_requests| long_requests.is_fresh(now));
            !groups.is_empty()
        });

        for ((service, group), count) in requests {
            services.entry(service).or_default().insert(
                group,
                LongRequests {
                    count,
                    reported_at: now,
                },
            );
        }
    }

    /// Returns a service's in-flight requests by caller and group.
    ///
    /// Broken streams are included for [`RECONNECT_GRACE`](super::RECONNECT_GRACE), so a caller may
    /// appear twice. Entries beyond `NAMED_MAX` are summed into one anonymous entry per group.
    pub fn in_flight(&self, now: Duration, service: &ServiceName) -> Vec<RequestsInFlight> {
        let mut table = self.lock();
        table.prune_broken(now);

        let first = (service.clone(), ConnectionId::default());
        let callers = table
            .with_in_flight
            .range(first..)
            .take_while(|(called_service, _)| called_service == service);

        let mut entries = Vec::new();
        let mut anonymous_totals: BTreeMap<&GroupName, u64> = BTreeMap::new();
        let entry = |id: &str, name: &str, group: &GroupName, requests| RequestsInFlight {
            caller_id: id.to_owned(),
            name: name.to_owned(),
            service: service.to_string(),
            group: group.to_string(),
            requests,
        };
        for caller in callers.filter_map(|(_, connection)| table.caller(*connection)) {
            for ((called_service, group), requests) in &caller.in_flight {
                if called_service != service {
                    continue;
                }
                if entries.len() < NAMED_MAX {
                    entries.push(entry(&caller.id, &caller.name, group, *requests));
                } else {
                    let sum = anonymous_totals.entry(group).or_default();
                    *sum = sum.saturating_add(*requests);
                }
            }
        }

        for (group, long_requests) in table.long_requests.get(service).into_iter().flatten() {
            if long_requests.is_fresh(now) {
                entries.push(entry(
                    LONG_REQUESTS_ID,
                    "an Envoy",
                    group,
                    long_requests.count,
                ));
            }
        }
        for (group, requests) in anonymous_totals {
            entries.push(entry("", "other callers", group, requests));
        }
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::connected::RECONNECT_GRACE;

    #[test]
    fn in_flight_requests_count_during_reconnect_grace() {
        let callers = ConnectedCallers::default();
        let catalog = ServiceName::parse("catalog").expect("valid");
        let v1 = GroupName::parse("v1").expect("valid");
        let requests = |now| -> Vec<(String, u64)> {
            let in_flight = callers.in_flight(now, &catalog).into_iter();
            in_flight
                .map(|caller| (caller.caller_id, caller.requests))
                .collect()
        };
        let text = |text: &str| text.to_owned();
        let client = callers.connect(text("w1"), text("web"), CallerKind::client());
        let group = (catalog.clone(), v1.clone());
        callers.set_in_flight(client, vec![(group.clone(), 3)]);
        let third_party = callers.connect_reporter(text("edge#1"), text("edge"));
        let by_group = RequestsByGroup::from([(group, 2)]);
        callers.replace_in_flight(third_party, by_group);
        assert_eq!(
            callers.count(),
            1,
            "a report stream isn't a separate caller"
        );
        let both = [(text("w1"), 3), (text("edge#1"), 2)];
        assert_eq!(requests(Duration::ZERO), both);
        callers.replace_in_flight(third_party, RequestsByGroup::new());
        assert_eq!(requests(Duration::ZERO), [(text("w1"), 3)]);

        let broke = Duration::from_secs(10);
        callers.mark_broken(broke, client, None);
        assert_eq!(requests(broke), [(text("w1"), 3)]);
        assert_eq!(requests(broke + RECONNECT_GRACE), []);
    }

    #[test]
    fn idle_group_is_omitted() {
        let callers = ConnectedCallers::default();
        let catalog = ServiceName::parse("catalog").expect("valid");
        let group = |name| (catalog.clone(), GroupName::parse(name).expect("valid"));
        let client = callers.connect("w1".to_owned(), "web".to_owned(), CallerKind::client());
        callers.set_in_flight(client, vec![(group("v1"), 3), (group("v2"), 2)]);
        callers.set_in_flight(client, vec![(group("v1"), 0)]);
        let in_flight = callers.in_flight(Duration::ZERO, &catalog).into_iter();
        let in_flight: Vec<_> = in_flight.map(|load| (load.group, load.requests)).collect();
        assert_eq!(in_flight, [("v2".to_owned(), 2)]);
        callers.set_in_flight(client, vec![(group("v2"), 0)]);
        assert_eq!(callers.in_flight(Duration::ZERO, &catalog), []);
    }

    #[test]
    fn callers_beyond_the_limit_are_aggregated() {
        let callers = ConnectedCallers::default();
        let catalog = ServiceName::parse("catalog").expect("valid");
        let group = (catalog.clone(), GroupName::parse("v1").expect("valid"));
        for number in 0..3 * NAMED_MAX {
            let client = callers.connect(format!("w{number}"), String::new(), CallerKind::client());
            callers.set_in_flight(client, vec![(group.clone(), 1)]);
        }
        let in_flight = callers.in_flight(Duration::ZERO, &catalog);
        let requests: u64 = in_flight.iter().map(|load| load.requests).sum();
        assert_eq!((in_flight.len(), requests), (NAMED_MAX + 1, 3_000));
    }
}
