//! The callers that poll one Eureka list, and the revisions that they use (pure).
//!
//! Each caller gets all services of the list, so it has one ack, and not one for each service.
//! The ack is inferred: the cookie of a response has returned, no full fetch has followed, and the
//! cache of the balancer has expired. `cookieless` has the callers that return no cookie.

mod cookieless;
pub(super) mod fetch;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use trimtab_registry::name::ServiceName;

use self::cookieless::{Cookieless, LIST_LIFETIME};
use self::fetch::{Ack, CallerId, Fetch, Scope};

/// The default TTL of Spring Cloud LoadBalancer's cache, and a second to apply a response.
const CLIENT_CACHE_TTL: Duration = Duration::from_secs(36);

/// A client that has missed a delta fetches the full list within this time.
const RECONCILE_WINDOW: Duration = Duration::from_secs(1);

const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);
const INTERVAL_MAX: Duration = Duration::from_secs(120);

/// How long a client without a certificate can delay a change.
const DELAY_MAX: Duration = LIST_LIFETIME;

/// The most callers with a cookie and recent requests without one. Further ones count as one caller
/// that confirms nothing.
const RECORDS_MAX: usize = 200_000;

/// Maximum number of revisions of one caller that wait for the expiry of the caller's cache.
const PENDING_MAX: usize = 64;

/// The clients that share a list.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Audience {
    /// Clients that may read all services.
    Trusted,
    /// Clients without TLS, which may read only the services that `--eureka-plaintext` names.
    Plaintext,
}

#[derive(Debug, Default)]
pub(super) struct EurekaCallers {
    pub(super) services: BTreeSet<ServiceName>,
    callers: HashMap<CallerId, Caller>,
    cookieless: Cookieless,
    /// The revisions of the last [`DELAY_MAX`], each with the time at which it becomes overdue.
    recent: VecDeque<(Duration, u64)>,
    /// The newest revision that has waited for [`DELAY_MAX`]. All callers count as having it.
    overdue: u64,
}

#[derive(Debug)]
struct Caller {
    confirmed: u64,
    /// Revisions that the client has received, and when its balancer uses them.
    pending: VecDeque<(Duration, u64)>,
    last: Fetch,
    fetched_at: Duration,
    /// The last two times between polls.
    intervals: [Duration; 2],
}

impl EurekaCallers {
    pub(super) fn record(&mut self, now: Duration, mut id: CallerId, mut fetch: Fetch) {
        // A client without a list is no caller. But a known one keeps its old list while it is
        // refused, so it must not be forgotten.
        if fetch.may_leave_no_list() && !self.cookieless.contains(&id.name) {
            return;
        }

        let is_full = self.callers.len() + self.cookieless.requests() >= RECORDS_MAX;
        if is_full && !self.callers.contains_key(&id) {
            // All further callers share one record. Without a sent version it confirms nothing.
            id = CallerId {
                number: 0,
                name: "callers that are too many to track".to_owned(),
            };
            fetch.sent = None;
        } else if !fetch.has_cookie {
            return self.cookieless.record(now, id, fetch);
        }

        // A client's first request has no cookie, so it was recorded in `cookieless`. Now that the
        // cookie has returned, that request becomes the first one of this caller.
        if !self.callers.contains_key(&id)
            && let Some((at, first)) = self.cookieless.take(now, &id)
        {
            self.callers.insert(id.clone(), Caller::new(at, first));
        }

        self.callers
            .entry(id)
            .and_modify(|caller| caller.record(now, fetch))
            .or_insert_with(|| Caller::new(now, fetch));
    }

    /// Whether this replica has recently sent a list to a client of this name without a cookie.
    pub(super) fn has_served(&self, name: &str) -> bool {
        self.cookieless.has_served(name)
    }

    /// Confirms revisions whose time has come, and forgets callers that have stopped polling.
    pub(super) fn expire(&mut self, now: Duration) {
        self.callers.retain(|_, caller| {
            caller.confirmed = caller.confirmed.max(take_due(&mut caller.pending, now));

            // A caller is kept until it has missed two polls and its cache has expired.
            let [before, last] = caller.intervals;
            now < caller.fetched_at + 2 * before.max(last) + CLIENT_CACHE_TTL
        });

        self.cookieless.expire(now);
        self.overdue = self.overdue.max(take_due(&mut self.recent, now));
    }

    /// After [`DELAY_MAX`], `revision` counts as confirmed whatever the callers do.
    pub(super) fn limit_delay(&mut self, now: Duration, revision: u64) {
        self.recent.push_back((now + DELAY_MAX, revision));
    }

    pub(super) fn count(&self) -> usize {
        self.callers.len() + self.cookieless.acks().len()
    }

    /// The callers of a service, and their acks.
    pub(super) fn acks(&self, service: &ServiceName) -> impl Iterator<Item = Ack<'_>> {
        let with_cookie = self.callers.iter().map(|(id, caller)| Ack {
            number: id.number,
            name: &id.name,
            host: Some(caller.last.host),
            revision: caller.confirmed,
            ignores_hashes: false,
        });
        let is_listed = self.services.contains(service);
        let acks = is_listed.then_some(with_cookie.chain(self.cookieless.acks()));
        acks.into_iter().flatten().map(|ack| Ack {
            revision: ack.revision.max(self.overdue),
            ..ack
        })
    }
}

impl Caller {
    /// A client that had no list before has no older one in its cache, so it confirms at once.
    fn new(now: Duration, fetch: Fetch) -> Caller {
        let first_list = if fetch.has_list() { None } else { fetch.sent };
        Caller {
            confirmed: first_list.map_or(0, |sent| sent.revision),
            pending: VecDeque::new(),
            last: fetch,
            fetched_at: now,
            intervals: [DEFAULT_INTERVAL; 2],
        }
    }

    fn record(&mut self, now: Duration, fetch: Fetch) {
        if self.last.scope == Scope::Delta && fetch.scope == Scope::All {
            // A full fetch after a delta shows that the delta left the client with a wrong list. So
            // the revisions that it seemed to have received must not be confirmed.
            self.pending.clear();
        } else {
            let interval = now.saturating_sub(self.fetched_at).min(INTERVAL_MAX);
            self.intervals = [self.intervals[1], interval];

            // The returned cookie shows that the last response has arrived. That counts only if
            // this response has a list too. Otherwise the client cannot notice a missed delta.
            if let (Some(sent), Some(_)) = (self.last.sent, fetch.sent)
                && fetch.returned == Some(sent.sequence)
                && self.pending.len() < PENDING_MAX
            {
                let cached_until = self.fetched_at + CLIENT_CACHE_TTL * u32::from(fetch.has_cache);
                self.pending
                    .push_back((cached_until.max(now + RECONCILE_WINDOW), sent.revision));
            }
        }

        self.last = fetch;
        self.fetched_at = now;
    }
}

/// Removes the revisions whose time has come. Returns the last one, or 0.
fn take_due(revisions: &mut VecDeque<(Duration, u64)>, now: Duration) -> u64 {
    let due = revisions.iter().take_while(|(at, _)| *at <= now).count();
    revisions
        .drain(..due)
        .next_back()
        .map_or(0, |(_, revision)| revision)
}

#[cfg(test)]
mod tests {
    use super::fetch::Version;
    use super::*;

    struct Client(EurekaCallers, bool);

    impl Client {
        /// It has fetched version 1 in second 0.
        fn start(has_cache: bool) -> Client {
            let mut client = Client(EurekaCallers::default(), has_cache);
            client.0.services.insert("catalog".parse().unwrap());
            client.fetch(0, false, None, 1);
            client
        }

        fn fetch(&mut self, second: u64, is_delta: bool, returned: Option<u64>, sent: u64) {
            let fetch = Fetch {
                host: [127, 0, 0, 1].into(),
                scope: if is_delta { Scope::Delta } else { Scope::All },
                has_cookie: returned.is_some(),
                is_rejected: false,
                has_cache: self.1,
                returned,
                // Without a cookie, a delta has no changes.
                sent: (!is_delta || returned.is_some()).then_some(Version {
                    sequence: sent,
                    revision: sent,
                }),
            };
            let id = CallerId {
                number: 7,
                name: String::new(),
            };
            self.0.record(Duration::from_secs(second), id, fetch);
        }

        fn ack(&mut self, second: u64) -> Option<u64> {
            self.0.expire(Duration::from_secs(second));
            self.0
                .acks(&"catalog".parse().unwrap())
                .map(|ack| ack.revision)
                .next()
        }
    }

    #[test]
    fn revision_is_confirmed_when_its_cookie_has_returned_and_the_cache_has_expired() {
        for (has_cache, second) in [(true, 66), (false, 61)] {
            let mut client = Client::start(has_cache);
            client.fetch(30, true, Some(1), 2);
            client.fetch(60, true, Some(2), 2);
            assert_eq!(
                [client.ack(second - 1), client.ack(second)],
                [Some(1), Some(2)]
            );
        }
    }

    #[test]
    fn lost_response_and_full_fetch_confirm_nothing() {
        let mut client = Client::start(false);
        client.fetch(2, true, Some(1), 2);
        client.fetch(4, true, Some(1), 2);
        assert_eq!(client.ack(6), Some(1));
        client.fetch(6, true, Some(2), 2);
        client.fetch(6, false, Some(2), 2);
        assert_eq!(client.ack(8), Some(1));
        client.fetch(8, true, Some(2), 2);
        assert_eq!(client.ack(9), Some(2));
    }

    #[test]
    fn caller_is_forgotten_after_two_missed_polls_and_its_cache() {
        let mut client = Client::start(true);
        client.fetch(30, true, Some(1), 1);
        assert_eq!([client.ack(125), client.ack(126)], [Some(1), None]);
    }

    #[test]
    fn client_without_cookies_is_one_caller_that_confirms_when_its_old_list_is_out_of_use() {
        let mut client = Client::start(true);
        for (second, revision) in [(30, 1), (60, 2), (90, 2)] {
            client.fetch(second, true, None, revision);
            client.fetch(second, false, None, revision);
        }
        assert_eq!([client.ack(99), client.ack(100)], [Some(1), Some(2)]);
        assert_eq!(client.0.count(), 1);
    }

    #[test]
    fn refused_client_is_a_caller_only_if_it_has_an_earlier_list() {
        let mut client = Client::start(true);
        let rejected = Fetch {
            host: [127, 0, 0, 1].into(),
            scope: Scope::All,
            has_cookie: false,
            has_cache: true,
            returned: None,
            sent: None,
            is_rejected: true,
        };
        for second in [30, 60, 90, 120] {
            for name in ["", "new"] {
                let id = CallerId {
                    number: second,
                    name: name.to_owned(),
                };
                client.0.record(Duration::from_secs(second), id, rejected);
            }
            assert_eq!((client.ack(second), client.0.count()), (Some(0), 1));
        }
    }

    #[test]
    fn client_that_ignores_wrong_deltas_is_noticed_beside_one_that_follows() {
        let mut client = Client::start(true);
        for second in [30, 60, 90] {
            client.fetch(second, true, None, 2);
            client.fetch(second + 1, true, None, 2);
            client.fetch(second + 1, false, None, 2);
        }
        assert_eq!(client.ack(99), Some(0));
        assert!((client.0.acks(&"catalog".parse().unwrap())).all(|ack| ack.ignores_hashes));
    }

    #[test]
    fn client_without_a_certificate_delays_a_change_by_70_s_at_most() {
        let mut client = Client::start(true);
        client.0.limit_delay(Duration::ZERO, 2);
        client.fetch(60, true, Some(1), 2);
        assert_eq!([client.ack(69), client.ack(70)], [Some(1), Some(2)]);
    }
}
