//! Adds the callers of the Eureka lists to those with a stream.

use std::collections::BTreeSet;
use std::time::Duration;

use trimtab_proto::eureka::CALLER_KIND;
use trimtab_proto::internal::v1::CallerAck;
use trimtab_registry::name::ServiceName;

use super::{ConnectedCallers, NAMED_MAX, Table, process_key};
use crate::callers::counts::Origin;
use crate::callers::eureka::Audience;
use crate::callers::eureka::fetch::{Ack, CallerId, Fetch};

/// Why a caller with [`Ack::ignores_hashes`] keeps its first list.
const IGNORES_HASHES: &str = "it asks only for deltas, which need cookies. Let it fetch full \
    lists: in eureka-js-client, set shouldUseDelta to false";

impl ConnectedCallers {
    pub fn record_fetch(&self, now: Duration, audience: Audience, id: CallerId, fetch: Fetch) {
        self.lock().eureka[audience as usize].record(now, id, fetch);
    }

    /// Whether this replica has recently sent a list to a client of this name without a cookie.
    pub fn has_served(&self, audience: Audience, name: &str) -> bool {
        self.lock().eureka[audience as usize].has_served(name)
    }

    /// Sets the services of a Eureka list.
    pub fn set_listed(&self, audience: Audience, services: BTreeSet<ServiceName>) {
        let mut table = self.lock();
        let before = std::mem::replace(&mut table.eureka[audience as usize].services, services);
        table.count_polling(before);
    }

    /// Lets time pass for the callers of the Eureka lists. `revision` is the newest one.
    pub fn expire_polling(&self, now: Duration, revision: u64) {
        let mut table = self.lock();
        table.eureka[Audience::PlainText as usize].limit_delay(now, revision);
        table
            .eureka
            .iter_mut()
            .for_each(|callers| callers.expire(now));
        let listed = table
            .eureka
            .iter()
            .flat_map(|callers| callers.services.iter().cloned())
            .collect();
        table.count_polling(listed);
    }
}

impl Table {
    pub(super) fn polling(&self, service: &ServiceName) -> impl Iterator<Item = Ack<'_>> {
        self.eureka
            .iter()
            .flat_map(move |callers| callers.of(service))
    }

    pub(super) fn polling_acks(&self, service: &ServiceName) -> impl Iterator<Item = CallerAck> {
        let mut callers = Vec::from_iter(self.polling(service));
        callers.sort_unstable_by_key(|caller| (!caller.ignores_hashes, caller.revision));
        callers.into_iter().enumerate().map(move |(index, caller)| {
            let caller_id = format!("{:016x} of {}", caller.number, caller.name);
            let ack = CallerAck {
                kind: CALLER_KIND.to_owned(),
                service: service.to_string(),
                revision: caller.revision,
                refusal: String::from_iter(caller.ignores_hashes.then_some(IGNORES_HASHES)),
                ..CallerAck::default()
            };
            if index < NAMED_MAX {
                CallerAck {
                    caller_id,
                    name: caller.name.to_owned(),
                    ..ack
                }
            } else {
                CallerAck {
                    secret: process_key(&caller_id, 0),
                    ..ack
                }
            }
        })
    }

    /// Updates the numbers for which commands wait if this replica is lost.
    fn count_polling(&mut self, services: BTreeSet<ServiceName>) {
        let origin = Origin::Eureka;
        for service in services {
            let lists = self
                .eureka
                .iter()
                .filter(|callers| callers.services.contains(&service));
            let count = lists.map(|callers| callers.count() as u32).sum();
            if self.counts.get(&service, &origin) != count {
                self.counts.update(&service, &origin, |_| count);
                self.counts_version += 1;
            }
        }
    }
}
