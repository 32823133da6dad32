//! Caller counts by service and origin, which replicas exchange instead of caller IDs.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use trimtab_proto::internal::v1::{OriginCounts, Reconnects};
use trimtab_registry::name::ServiceName;

/// Classifies callers by how they reconnect, using only attributes that survive a reconnect.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Origin {
    /// Fails over immediately, as the client crate does.
    #[default]
    Immediately,
    /// Reconnects with increasing backoff. The string contains the caller's node ID, client
    /// software and host, and may be shared by several processes.
    WithBackoff(Arc<str>),
    /// Fails over on its next poll, at which point it's indistinguishable from a new caller.
    AtNextPoll { kind: Arc<str>, within_seconds: u32 },
}

/// Caller counts by service and origin. Cheap to clone.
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
        for (service, origin, other_count) in other.iter() {
            self.update(service, origin, |count| count.saturating_add(other_count));
        }
    }

    /// Sets each count to the maximum of its values in `self` and `other`.
    pub fn merge_max(&mut self, other: &CallerCounts) {
        for (service, origin, other_count) in other.iter() {
            self.update(service, origin, |count| count.max(other_count));
        }
    }

    /// Returns the counts for `services` only.
    pub fn for_services(&self, services: &[ServiceName]) -> CallerCounts {
        let entries = services.iter().flat_map(|service| {
            let from = self.0.range((service.clone(), Origin::default())..);
            from.take_while(move |((name, _), _)| name == service)
        });
        CallerCounts(entries.map(|(key, count)| (key.clone(), *count)).collect())
    }

    pub fn has_callers_with_backoff(&self) -> bool {
        self.iter()
            .any(|(_, origin, _)| matches!(origin, Origin::WithBackoff(_)))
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
            let (reconnects, name, within_seconds) = match origin {
                Origin::Immediately => (Reconnects::Immediately, "", 0),
                Origin::WithBackoff(name) => (Reconnects::WithBackoff, &**name, 0),
                Origin::AtNextPoll {
                    kind,
                    within_seconds,
                } => (Reconnects::AtNextPoll, &**kind, *within_seconds),
            };
            OriginCounts {
                reconnects: reconnects.into(),
                name: name.to_owned(),
                within_seconds,
                services,
            }
        };
        origins.into_iter().map(message).collect()
    }

    /// Parses another replica's counts, skipping invalid service names.
    pub fn from_messages(messages: Vec<OriginCounts>) -> CallerCounts {
        let mut counts = CallerCounts::default();
        for message in messages {
            let origin = match message.reconnects() {
                Reconnects::Immediately => Origin::Immediately,
                Reconnects::WithBackoff | Reconnects::Unspecified => {
                    Origin::WithBackoff(message.name.into())
                }
                Reconnects::AtNextPoll => Origin::AtNextPoll {
                    kind: message.name.into(),
                    within_seconds: message.within_seconds,
                },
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
