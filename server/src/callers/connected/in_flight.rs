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

        for (group, requests) in requests {
            let key = (group.0.clone(), connection);
            if requests > 0 {
                caller.in_flight.insert(group, requests);
                table.with_in_flight.insert(key);
            } else if caller.in_flight.remove(&group).is_some()
                && !caller
                    .in_flight
                    .keys()
                    .any(|(service, _)| *service == key.0)
            {
                table.with_in_flight.remove(&key);
            }
        }
        sparse_map::shrink(&mut caller.in_flight);
    }

    /// Replaces all of an xDS client's in-flight counts.
    pub fn replace_in_flight(&self, connection: ConnectionId, requests: RequestsByGroup) {
        let table = &mut *self.lock();
        if let Some(reporter) = table.reporters.get_mut(&connection) {
            let caller = |(service, _): &(ServiceName, GroupName)| (service.clone(), connection);
            for before in reporter.in_flight.keys().map(caller) {
                table.with_in_flight.remove(&before);
            }
            table.with_in_flight.extend(requests.keys().map(caller));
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
            groups.retain(|_, (_, at)| now < *at + LONG_REQUESTS_TTL);
            !groups.is_empty()
        });

        for ((service, group), requests) in requests {
            services
                .entry(service)
                .or_default()
                .insert(group, (requests, now));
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
        let mut others: BTreeMap<&GroupName, u64> = BTreeMap::new();
        let entry = |id: &str, name: &str, group: &GroupName, requests| RequestsInFlight {
            caller_id: id.to_owned(),
            name: name.to_owned(),
            service: service.to_string(),
            group: group.to_string(),
            requests,
        };
        for caller in callers.filter_map(|(_, connection)| table.caller(*connection)) {
            let groups = caller.in_flight.iter();
            for ((_, group), requests) in
                groups.filter(|((called_service, _), _)| called_service == service)
            {
                if entries.len() < NAMED_MAX {
                    entries.push(entry(&caller.id, &caller.name, group, *requests));
                } else {
                    let sum = others.entry(group).or_default();
                    *sum = sum.saturating_add(*requests);
                }
            }
        }

        for (group, (requests, at)) in table.long_requests.get(service).into_iter().flatten() {
            if now < *at + LONG_REQUESTS_TTL {
                entries.push(entry(LONG_REQUESTS_ID, "an Envoy", group, *requests));
            }
        }
        for (group, requests) in others {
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
