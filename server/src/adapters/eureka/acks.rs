//! Tells the core which callers poll the lists, and which revisions they use.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use trimtab_proto::v1::CallerProfile;
use trimtab_registry::name::ServiceName;

use super::callers::fetch::{CallerId, Fetch};
use super::callers::{Audience, EurekaCallers};
use crate::callers::connected::ConnectedCallers;
use crate::callers::connected::polling::{PolledAck, PollingCallers};
use crate::callers::counts::Origin;
use crate::callers::kind::CallerKind;

const KIND: &str = "Eureka";

/// With Spring's defaults, a caller has confirmed a change after this time, or is forgotten.
const CONFIRMS_WITHIN_SECONDS: u32 = 100;

/// The longest time until a caller polls another replica.
const RETURNS_WITHIN_SECONDS: u32 = 70;

/// Why a caller that ignores the hashes keeps its first list.
const IGNORES_HASHES_MESSAGE: &str = "it asks only for deltas, which need cookies. Let it fetch full \
    lists: in eureka-js-client, set shouldUseDelta to false";

#[derive(Debug)]
pub(super) struct Acks {
    kind: CallerKind,
    /// The callers of each list, indexed by [`Audience`].
    lists: Mutex<[EurekaCallers; 2]>,
}

impl Acks {
    /// Adds the callers of both lists to those of the replica.
    pub(super) fn register(connected: &ConnectedCallers) -> Arc<Acks> {
        let profile = CallerProfile {
            confirms_within_seconds: CONFIRMS_WITHIN_SECONDS,
            lacks_load_reports: true,
            follows_only_weights: true,
            ..CallerProfile::default()
        };
        let kind = CallerKind {
            name: KIND.to_owned(),
            protocol: "eureka",
            profile: Some(profile),
            origin: Origin::AtNextPoll {
                kind: KIND.into(),
                within_seconds: RETURNS_WITHIN_SECONDS,
            },
        };

        let acks = Arc::new(Acks {
            kind,
            lists: Mutex::default(),
        });
        connected.add_polling(Arc::clone(&acks) as _);
        acks
    }

    pub(super) fn record_fetch(
        &self,
        now: Duration,
        audience: Audience,
        id: CallerId,
        fetch: Fetch,
    ) {
        self.lists.lock()[audience as usize].record(now, id, fetch);
    }

    /// Whether this replica has recently sent a list to a client of this name without a cookie.
    pub(super) fn has_served(&self, audience: Audience, name: &str) -> bool {
        self.lists.lock()[audience as usize].has_served(name)
    }

    /// Sets the services of a list.
    pub(super) fn set_listed(
        &self,
        connected: &ConnectedCallers,
        audience: Audience,
        services: BTreeSet<ServiceName>,
    ) {
        let mut lists = self.lists.lock();
        let before = std::mem::replace(&mut lists[audience as usize].services, services);
        for service in &before {
            self.update_count(connected, &*lists, service);
        }
    }

    /// Forgets callers that have stopped polling, and updates the counts. `revision` is the newest
    /// one.
    pub(super) fn expire(&self, connected: &ConnectedCallers, now: Duration, revision: u64) {
        let mut lists = self.lists.lock();
        lists[Audience::Plaintext as usize].limit_delay(now, revision);
        for callers in lists.iter_mut() {
            callers.expire(now);
        }

        for service in lists.iter().flat_map(|callers| &callers.services) {
            self.update_count(connected, &*lists, service);
        }
    }

    fn update_count(
        &self,
        connected: &ConnectedCallers,
        lists: &[EurekaCallers],
        service: &ServiceName,
    ) {
        let count = lists
            .iter()
            .filter(|callers| callers.services.contains(service))
            .map(|callers| callers.count() as u32)
            .sum();
        connected.set_polling_count(service, &self.kind, count);
    }
}

impl PollingCallers for Acks {
    fn kind(&self) -> &CallerKind {
        &self.kind
    }

    fn count(&self) -> usize {
        self.lists.lock().iter().map(EurekaCallers::count).sum()
    }

    fn for_each(&self, service: &ServiceName, visit: &mut dyn FnMut(PolledAck<'_>)) {
        let lists = self.lists.lock();
        for ack in lists.iter().flat_map(|callers| callers.acks(service)) {
            visit(PolledAck {
                number: ack.number,
                name: ack.name,
                host: ack.host,
                revision: ack.revision,
                nack_message: ack.ignores_hashes.then_some(IGNORES_HASHES_MESSAGE),
            });
        }
    }
}
