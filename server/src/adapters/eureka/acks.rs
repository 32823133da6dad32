//! Tells the rest of the server which revision each Eureka caller is using.
//!
//! Eureka clients don't send acks, so the `callers` module infers them from each client's polling.
//! Points in time are `Duration`s since the replica started.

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

/// Time within which a caller with Spring's default settings either acknowledges a change or
/// expires.
const CONFIRMS_WITHIN_SECONDS: u32 = 100;

/// Maximum time for a caller to fail over to another replica.
const RETURNS_WITHIN_SECONDS: u32 = 70;

/// The NACK reason shown for a caller that ignores hash mismatches and is stuck on its first list.
const IGNORES_HASHES_MESSAGE: &str = "client only fetches deltas, which require cookies; configure it to fetch the full list (in \
     eureka-js-client, set shouldUseDelta to false)";

#[derive(Debug)]
pub(super) struct Acks {
    kind: CallerKind,
    /// The callers of each list, indexed by [`Audience`].
    lists: Mutex<[EurekaCallers; 2]>,
}

impl Acks {
    /// Creates the tracker and registers it with `connected` as a source of polling callers.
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

    /// Returns whether this replica recently sent a list to a cookieless client with this name.
    pub(super) fn has_served(&self, audience: Audience, name: &str) -> bool {
        self.lists.lock()[audience as usize].has_served(name)
    }

    /// Records which services appear in an audience's list.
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

    /// Removes callers that have stopped polling and refreshes the per-service caller counts.
    ///
    /// `revision` is the registry's current revision.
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
