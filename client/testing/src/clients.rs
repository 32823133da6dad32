//! The state of a fake registry, for assertions.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_proto::v1::Instance;

/// The callers and instances that are connected now, and the reported load since the start.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Clients {
    /// The connected callers.
    pub callers: Vec<Caller>,
    /// The registered instances, sorted by service and id.
    pub registrations: Vec<RegisteredInstance>,
    /// The number of attempts to register that the registry has refused.
    pub rejected_registrations: u64,
    pub(crate) loads: BTreeMap<(String, String), ReportedLoad>,
    pub(crate) instance_errors: BTreeMap<(String, String), u64>,
}

/// A connected caller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Caller {
    /// The id of the process.
    pub id: String,
    /// The name of the process.
    pub name: String,
    /// The release that its calls count for: `SERVICE/GROUP`, `SERVICE`, or empty.
    pub part_of: String,
    /// The zone. May be empty.
    pub zone: String,
    /// The watched services. Each has the newest revision that the caller has acknowledged; 0
    /// before the first ack.
    pub services: BTreeMap<String, u64>,
}

/// A registered instance.
#[derive(Debug, Clone, PartialEq)]
pub struct RegisteredInstance {
    /// The name of the service.
    pub service: String,
    /// The instance as it registered, with its newest status.
    pub instance: Instance,
    /// The TTL of its lease.
    pub ttl: Duration,
    /// The number of keepalives.
    pub keepalives: u64,
}

/// Reported calls to a group, of all callers together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReportedLoad {
    /// The number of calls that ended.
    pub requests: u64,
    /// The number of failed calls.
    pub errors: u64,
    /// The number of responses that blame the request, such as 404.
    pub client_errors: u64,
    /// The number of calls that the weights gave to the group while it could not be reached.
    pub unreachable: u64,
    /// The sum of the latencies.
    pub latency_total: Duration,
}

impl Clients {
    /// The revision that all callers of a service have acknowledged; `None` if there is no
    /// caller.
    pub fn acknowledged(&self, service: &str) -> Option<u64> {
        self.callers
            .iter()
            .filter_map(|caller| caller.services.get(service).copied())
            .min()
    }

    /// The reported load of a group.
    pub fn load(&self, service: &str, group: &str) -> ReportedLoad {
        let key = (service.to_owned(), group.to_owned());
        self.loads.get(&key).copied().unwrap_or_default()
    }

    /// The reported number of failed calls to an instance.
    pub fn instance_errors(&self, service: &str, id: &str) -> u64 {
        let key = (service.to_owned(), id.to_owned());
        self.instance_errors.get(&key).copied().unwrap_or_default()
    }

    /// Returns the registered instance with this id.
    pub fn registration(&self, service: &str, id: &str) -> Option<&RegisteredInstance> {
        self.registrations
            .iter()
            .find(|registration| registration.service == service && registration.instance.id == id)
    }
}
