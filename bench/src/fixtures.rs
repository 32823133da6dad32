//! The instances that workloads register. They are the same for all backends.

use std::net::{Ipv4Addr, SocketAddrV4};

/// Number of instances in each service. Some workloads use a different number.
pub(crate) const PER_SERVICE: usize = 100;
const ZONES: [&str; 3] = ["eu-west-1a", "eu-west-1b", "eu-west-1c"];
/// The metadata that all instances have in common.
const COMMON_METADATA: [(&str, &str); 4] = [
    ("build", "6f1c2d9e8b7a4f3e5d6c7b8a9f0e1d2c3b4a5968"),
    ("protocol", "grpc"),
    ("team", "shopping-catalog"),
    ("image", "registry.internal/shop/catalog:2026.11.23"),
];
const FIRST_PORT: u16 = 8_080;

/// An instance. Its address is in 127.0.0.0/8, so that a registry that connects to it reaches no
/// other machine. No server listens there.
#[derive(Clone, Debug)]
pub(crate) struct Instance {
    pub(crate) service: String,
    pub(crate) id: String,
    pub(crate) group: String,
    pub(crate) address: SocketAddrV4,
    pub(crate) zone: &'static str,
    /// The metadata value that no other instance has.
    pub(crate) pod: String,
}

impl Instance {
    /// Creates an instance of the service `PREFIX-N`. N is `number / PER_SERVICE`.
    pub(crate) fn new(prefix: &str, number: usize) -> Self {
        Self::for_service(&service_name(prefix, number / PER_SERVICE), number)
    }

    pub(crate) fn for_service(service: &str, number: usize) -> Self {
        // The first address is 127.1.0.0, because the servers listen on 127.0.0.1.
        let host = u32::try_from(number % 0xf0_0000).unwrap_or(0) + 0x7f01_0000;
        // Each workload has different ports. If two instances had the same address, Trimtab would
        // end the older lease.
        let port = FIRST_PORT + service.bytes().map(u16::from).sum::<u16>();
        Self {
            service: service.to_owned(),
            id: format!("{service}-{number:07}"),
            group: group_name(0),
            address: SocketAddrV4::new(Ipv4Addr::from(host), port),
            zone: ZONES[number % ZONES.len()],
            pod: pod_name(service, number),
        }
    }

    pub(crate) fn in_group(mut self, number: usize) -> Self {
        self.group = group_name(number);
        self
    }

    /// Returns its five pairs of metadata. `M` is the map type that the backend needs.
    pub(crate) fn metadata<'a, V, M>(&'a self) -> M
    where
        V: From<&'a str>,
        M: FromIterator<(String, V)>,
    {
        let pairs = COMMON_METADATA.into_iter().chain([("pod", &*self.pod)]);
        pairs
            .map(|(key, value)| (key.to_owned(), value.into()))
            .collect()
    }
}

/// Returns `v41` for 0, `v42` for 1, and so on.
pub(crate) fn group_name(number: usize) -> String {
    format!("v{}", 41 + number)
}

pub(crate) fn service_name(prefix: &str, number: usize) -> String {
    format!("{prefix}-{number:05}")
}

/// Returns a name in the form that the Pods of a Kubernetes Deployment have.
pub(crate) fn pod_name(service: &str, number: usize) -> String {
    format!("{service}-7d9f8b6c5d-{number:05x}")
}
