//! Snapshots of the fake registry's clients, for use in assertions.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_proto::v1::Instance;

/// A snapshot of the connected callers, the registered instances and the load reported so far.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Clients {
    /// Callers with an open watch stream.
    pub callers: Vec<Caller>,
    /// Registered instances, sorted by service and ID.
    pub registrations: Vec<RegisteredInstance>,
    /// Number of registration attempts that failed because of
    /// [`FakeRegistry::reject_registrations`](crate::FakeRegistry::reject_registrations).
    pub rejected_registrations: u64,
    pub(crate) loads: BTreeMap<GroupKey, ReportedLoad>,
    pub(crate) instance_errors: BTreeMap<InstanceKey, u64>,
}

/// A connected caller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Caller {
    /// The caller's unique ID.
    pub id: String,
    /// The caller's display name.
    pub name: String,
    /// The release that the caller itself belongs to: `SERVICE/GROUP`, `SERVICE` or empty.
    pub part_of: String,
    /// The caller's zone, or empty if it has none.
    pub zone: String,
    /// The latest acknowledged revision of each watched service, or 0 before the first ack.
    pub services: BTreeMap<String, u64>,
}

/// A registered instance.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct RegisteredInstance {
    /// The service that the instance belongs to.
    pub service: String,
    /// The instance's attributes and current status.
    pub instance: Instance,
    /// The lease TTL.
    pub ttl: Duration,
    /// Number of keepalives received for the current lease.
    pub keepalives: u64,
}

/// A group's request statistics, summed over all callers' load reports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReportedLoad {
    /// Number of completed requests.
    pub requests: u64,
    /// Number of failed requests.
    pub errors: u64,
    /// Number of client error responses, such as 404.
    pub client_errors: u64,
    /// Number of requests that would have gone to the group if it had been reachable.
    pub unreachable: u64,
    /// Sum of all request latencies.
    pub latency_total: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupKey {
    service: String,
    group: String,
}

impl GroupKey {
    pub(crate) fn new(service: &str, group: &str) -> Self {
        Self {
            service: service.to_owned(),
            group: group.to_owned(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InstanceKey {
    pub(crate) service: String,
    pub(crate) id: String,
}

impl InstanceKey {
    pub(crate) fn new(service: &str, id: &str) -> Self {
        Self {
            service: service.to_owned(),
            id: id.to_owned(),
        }
    }
}

impl Clients {
    /// Returns the latest revision that every caller of `service` has acknowledged, or `None` if it
    /// has no callers.
    pub fn acknowledged(&self, service: &str) -> Option<u64> {
        self.callers
            .iter()
            .filter_map(|caller| caller.services.get(service).copied())
            .min()
    }

    /// Returns the total load that callers have reported for a group.
    pub fn load(&self, service: &str, group: &str) -> ReportedLoad {
        let key = GroupKey::new(service, group);
        self.loads.get(&key).copied().unwrap_or_default()
    }

    /// Returns the number of failed requests that callers have reported for an instance.
    pub fn instance_errors(&self, service: &str, id: &str) -> u64 {
        let key = InstanceKey::new(service, id);
        self.instance_errors.get(&key).copied().unwrap_or_default()
    }

    /// Looks up a registered instance by service and ID.
    pub fn registration(&self, service: &str, id: &str) -> Option<&RegisteredInstance> {
        self.registrations
            .iter()
            .find(|registration| registration.service == service && registration.instance.id == id)
    }
}
