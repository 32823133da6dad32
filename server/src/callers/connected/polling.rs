//! Support for callers that poll instead of streaming. Their adapter infers their acks.

use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use trimtab_proto::internal::v1::CallerAck;
use trimtab_registry::name::ServiceName;

use super::acked_revisions::CallerCount;
use super::{ConnectedCallers, NAMED_MAX, process_key};
use crate::callers::kind::CallerKind;

/// An adapter's polling callers.
pub trait PollingCallers: Debug + Send + Sync {
    fn kind(&self) -> &CallerKind;

    /// Returns the total number of callers across all services.
    fn count(&self) -> usize;

    /// Calls `visit` for each of a service's callers. `visit` must not call into
    /// [`ConnectedCallers`].
    fn for_each(&self, service: &ServiceName, visit: &mut dyn FnMut(PolledAck<'_>));
}

/// An ack inferred from a caller's polling requests.
#[derive(Debug)]
pub struct PolledAck<'a> {
    /// Distinguishes callers with the same name.
    pub number: u64,
    pub name: &'a str,
    pub host: Option<IpAddr>,
    /// The oldest revision that the caller could still be using.
    pub revision: u64,
    /// The reason the caller is rejecting updates, or `None` if it accepts them.
    pub nack_message: Option<&'static str>,
}

impl ConnectedCallers {
    /// Registers an adapter's polling callers for the lifetime of the replica.
    pub fn add_polling(&self, callers: Arc<dyn PollingCallers>) {
        self.polling.write().push(callers);
    }

    /// Sets how many callers poll a service, so that commands wait for them if this replica fails.
    pub fn set_polling_count(&self, service: &ServiceName, kind: &CallerKind, count: u32) {
        let mut table = self.lock();
        if table.counts.get(service, &kind.origin) != count {
            table.counts.update(service, &kind.origin, |_| count);
            table.counts_version += 1;
        }
    }

    /// Returns how long the slowest kind of polling caller may take to see a change, or `None` if
    /// no polling adapter is registered.
    pub fn polling_ack_window_seconds(&self) -> Option<u32> {
        let adapters = self.polling.read();
        let profiles = adapters.iter().filter_map(|callers| callers.kind().profile);
        profiles
            .map(|profile| profile.confirms_within_seconds)
            .max()
    }

    pub(super) fn count_polling(
        &self,
        service: &ServiceName,
        revision: u64,
        count: &mut CallerCount,
    ) {
        for callers in self.polling.read().iter() {
            let profile = callers.kind().profile.unwrap_or_default();
            callers.for_each(service, &mut |caller| {
                count.callers += 1;
                count.rejecting += usize::from(caller.nack_message.is_some());
                if caller.revision >= revision {
                    count.confirmed += 1;
                } else {
                    count.add_lagging(profile.confirms_within_seconds, caller.revision);
                }
            });
        }
    }

    pub(super) fn polling_acks(&self, service: &ServiceName) -> Vec<CallerAck> {
        let mut acks = Vec::new();
        for callers in self.polling.read().iter() {
            let kind = callers.kind();
            callers.for_each(service, &mut |caller| {
                acks.push(CallerAck {
                    caller_id: format!("{:016x} of {}", caller.number, caller.name),
                    name: caller.name.to_owned(),
                    host: caller.host.map(|host| host.to_string()).unwrap_or_default(),
                    kind: kind.name.clone(),
                    profile: kind.profile,
                    service: service.to_string(),
                    revision: caller.revision,
                    nack_message: caller.nack_message.unwrap_or_default().to_owned(),
                    ..CallerAck::default()
                });
            });
        }

        acks.sort_unstable_by_key(|ack| (ack.nack_message.is_empty(), ack.revision));
        for unnamed in acks.iter_mut().skip(NAMED_MAX) {
            unnamed.secret = process_key(&unnamed.caller_id, super::NO_SECRET);
            unnamed.caller_id.clear();
            unnamed.name.clear();
            unnamed.host.clear();
        }
        acks
    }
}
