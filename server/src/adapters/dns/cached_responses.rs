//! Tracks which revisions resolvers may still have cached.
//!
//! Points in time are `Duration`s since the replica started.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use trimtab_registry::name::ServiceName;

use crate::adapters::dns::records::ServiceRecords;

pub const TTL: Duration = Duration::from_secs(5);

/// How long a response can stay in use: the TTL, plus a margin for network delay and for resolvers
/// that round to whole seconds.
const CACHE_LIFETIME: Duration = Duration::from_millis(5_500);

/// How long resolvers count as a service's caller after a query. It's longer than the TTL, or a
/// proxy that only resolves again once its records have expired would keep disappearing.
const CALLER_LIFETIME: Duration = Duration::from_secs(15);

/// The services queried within the last `CALLER_LIFETIME`.
#[derive(Debug, Default)]
pub struct CachedResponses {
    services: HashMap<ServiceName, CacheEntry>,
}

#[derive(Debug)]
struct CacheEntry {
    records: Arc<ServiceRecords>,
    queried_at: Duration,
    /// The oldest revision that may be cached.
    confirmed: u64,
    /// The next revision to confirm.
    pending: Option<PendingRevision>,
}

#[derive(Debug)]
struct PendingRevision {
    revision: u64,
    /// The time by which all older responses will have expired.
    due_at: Duration,
}

/// Which of a service's responses have expired.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Expired {
    /// Those older than this revision.
    Before(u64),
    /// All of them, so the service is no longer tracked.
    All,
}

impl CachedResponses {
    /// Returns the most recent records stored for `service`.
    pub fn latest(&self, service: &ServiceName) -> Option<Arc<ServiceRecords>> {
        let cached = self.services.get(service);
        cached.map(|cached| Arc::clone(&cached.records))
    }

    /// Replaces the stored records for `service`. Does nothing if the service isn't tracked.
    pub fn update(&mut self, service: &ServiceName, records: &Arc<ServiceRecords>) {
        if let Some(cached) = self.services.get_mut(service) {
            cached.records = Arc::clone(records);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// Records that a response was sent. Returns `true` if `service` wasn't already tracked.
    pub fn record_response(
        &mut self,
        now: Duration,
        service: &ServiceName,
        records: &Arc<ServiceRecords>,
    ) -> bool {
        let records = Arc::clone(records);
        if let Some(cached) = self.services.get_mut(service) {
            cached.records = records;
            cached.queried_at = now;
            return false;
        }

        let cached = CacheEntry {
            confirmed: records.revision,
            records,
            queried_at: now,
            pending: None,
        };
        self.services.insert(service.clone(), cached);
        true
    }

    /// Expires old responses and returns the services whose oldest cached revision has changed.
    ///
    /// `latest` looks up a service's current revision.
    pub fn expire(
        &mut self,
        now: Duration,
        latest: impl Fn(&ServiceName) -> u64,
    ) -> Vec<(ServiceName, Expired)> {
        let mut expired = Vec::new();
        self.services.retain(|service, cached| {
            if let Some(pending) = cached.pending.take_if(|pending| pending.due_at <= now) {
                cached.confirmed = pending.revision;
                expired.push((service.clone(), Expired::Before(pending.revision)));
            }

            let revision = latest(service);
            if cached.pending.is_none() && revision > cached.confirmed {
                cached.pending = Some(PendingRevision {
                    revision,
                    due_at: now + CACHE_LIFETIME,
                });
            }

            let is_in_use = now < cached.queried_at + CALLER_LIFETIME;
            if !is_in_use {
                expired.push((service.clone(), Expired::All));
            }
            is_in_use
        });
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::views::fallback::testing::Catalog;

    fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn records(revision: u64) -> Arc<ServiceRecords> {
        let mut view = Catalog::with(&[("v1", 1)]).view();
        view.revision.0 = revision;
        Arc::new(ServiceRecords::from_view(&view))
    }

    #[test]
    fn revision_is_confirmed_when_all_older_responses_have_expired() {
        let catalog = Catalog::name();
        let mut cached = CachedResponses::default();
        assert!(cached.record_response(at(0), &catalog, &records(7)));
        assert!(!cached.record_response(at(3_900), &catalog, &records(7)));
        assert_eq!(cached.expire(at(4_000), |_| 8), []);
        assert!(!cached.record_response(at(5_000), &catalog, &records(8)));
        assert_eq!(cached.expire(at(9_499), |_| 8), []);
        let confirmed = [(catalog.clone(), Expired::Before(8))];
        assert_eq!(cached.expire(at(9_500), |_| 8), confirmed);
        // nginx resolves again about a second after its records expire.
        assert_eq!(cached.expire(at(12_000), |_| 8), []);
        assert_eq!(cached.expire(at(20_000), |_| 8), [(catalog, Expired::All)]);
        assert!(cached.is_empty());
    }

    #[test]
    fn revisions_are_confirmed_under_constant_churn() {
        let catalog = Catalog::name();
        let mut cached = CachedResponses::default();
        let mut confirmed = Vec::new();
        for revision in 1..2_000 {
            let now = at(revision * 10);
            cached.record_response(now, &catalog, &records(revision));
            confirmed.extend(cached.expire(now, |_| revision));
        }
        let revisions = confirmed
            .into_iter()
            .filter_map(|(_, expired)| match expired {
                Expired::Before(revision) => Some(revision),
                Expired::All => None,
            });
        assert_eq!(revisions.collect::<Vec<_>>(), [2, 552, 1_102]);
    }
}
