//! Numbers of callers by service and origin. Replicas exchange these, and no ids.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use trimtab_proto::internal::v1::{CallerKind, OriginCounts};
use trimtab_registry::name::ServiceName;

/// What stays the same when a caller reconnects.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Origin {
    /// The client crate. The DNS resolvers of a replica count as one such caller.
    #[default]
    Crate,
    /// With the node id, the program and the host. Several processes can share them.
    Xds(Arc<str>),
    Eureka,
}

/// Numbers of open streams. A clone shares its memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CallerCounts(OrdMap<(ServiceName, Origin), u32>);

impl CallerCounts {
    pub fn get(&self, service: &ServiceName, origin: &Origin) -> u32 {
        let count = self.0.get(&(service.clone(), origin.clone()));
        count.copied().unwrap_or_default()
    }

    /// Replaces a count with the result of `change`.
    pub fn update(&mut self, service: &ServiceName, origin: &Origin, change: impl Fn(u32) -> u32) {
        let key = (service.clone(), origin.clone());
        match change(self.0.get(&key).copied().unwrap_or_default()) {
            0 => self.0.remove(&key),
            count => self.0.insert(key, count),
        };
    }

    pub fn add(&mut self, other: &CallerCounts) {
        for (service, origin, more) in other.iter() {
            self.update(service, origin, |count| count.saturating_add(more));
        }
    }

    /// Raises each count to that in `other`.
    pub fn raise_to(&mut self, other: &CallerCounts) {
        for (service, origin, least) in other.iter() {
            self.update(service, origin, |count| count.max(least));
        }
    }

    /// The counts of some services.
    pub fn of(&self, services: &[ServiceName]) -> CallerCounts {
        let entries = services.iter().flat_map(|service| {
            let from = self.0.range((service.clone(), Origin::default())..);
            from.take_while(move |((of, _), _)| of == service)
        });
        CallerCounts(entries.map(|(key, count)| (key.clone(), *count)).collect())
    }

    pub fn has_xds_callers(&self) -> bool {
        self.iter()
            .any(|(_, origin, _)| matches!(origin, Origin::Xds(_)))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&ServiceName, &Origin, u32)> {
        let entries = self.0.iter();
        entries.map(|((service, origin), count)| (service, origin, *count))
    }

    pub fn to_messages(&self) -> Vec<OriginCounts> {
        let mut origins: BTreeMap<&Origin, BTreeMap<String, u32>> = BTreeMap::new();
        for (service, origin, count) in self.iter() {
            let services = origins.entry(origin).or_default();
            services.insert(service.to_string(), count);
        }
        let message = |(origin, services): (&Origin, _)| {
            let (kind, name) = match origin {
                Origin::Crate => (CallerKind::Crate, ""),
                Origin::Xds(name) => (CallerKind::Xds, &**name),
                Origin::Eureka => (CallerKind::Eureka, ""),
            };
            OriginCounts {
                kind: kind.into(),
                name: name.to_owned(),
                services,
            }
        };
        origins.into_iter().map(message).collect()
    }

    /// Ignores invalid names.
    pub fn from_messages(messages: Vec<OriginCounts>) -> CallerCounts {
        let mut counts = CallerCounts::default();
        for message in messages {
            let origin = match message.kind() {
                CallerKind::Crate => Origin::Crate,
                CallerKind::Xds | CallerKind::Unspecified => Origin::Xds(message.name.into()),
                CallerKind::Eureka => Origin::Eureka,
            };
            for (service, count) in message.services {
                if let Ok(service) = ServiceName::parse(&service) {
                    counts.update(&service, &origin, |_| count);
                }
            }
        }
        counts
    }
}
