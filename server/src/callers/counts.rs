//! Numbers of callers by service and origin. Replicas exchange these, and no ids.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use trimtab_proto::internal::v1::OriginCounts;
use trimtab_registry::name::ServiceName;

/// What stays the same when a caller reconnects.
///
/// For xDS callers these are the node id, the program and the host. Several processes can share
/// them. Eureka callers have one origin for all. All other callers have the empty origin.
pub type Origin = Arc<str>;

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
        self.iter().any(|(_, origin, _)| !origin.is_empty())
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
        let message = |(origin, services): (&Origin, _)| OriginCounts {
            origin: origin.to_string(),
            services,
        };
        origins.into_iter().map(message).collect()
    }

    /// Ignores invalid names.
    pub fn from_messages(messages: Vec<OriginCounts>) -> CallerCounts {
        let mut counts = CallerCounts::default();
        for message in messages {
            let origin = Origin::from(message.origin);
            for (service, count) in message.services {
                if let Ok(service) = ServiceName::parse(&service) {
                    counts.update(&service, &origin, |_| count);
                }
            }
        }
        counts
    }
}
