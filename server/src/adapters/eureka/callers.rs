//! Tracks the callers that poll a Eureka list and infers which revision each is using.
//!
//! Eureka clients never acknowledge an update, so the replica has to infer when a client has
//! started using one. Each list response sets a cookie that identifies the list's version. The
//! response counts as acknowledged once all of these hold:
//!
//! - The client's next poll includes that cookie, which proves that the response arrived.
//! - The client doesn't follow a delta with a full fetch, as it would if its list were out of sync.
//! - The client's load balancer cache, which may hold the previous list, has had time to expire.
//!
//! A list contains every service, so one ack applies to all of them. Clients that don't store
//! cookies are handled in `cookieless`.
//!
//! Points in time are `Duration`s since the replica started.

mod cookieless;
pub(super) mod fetch;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use trimtab_registry::name::ServiceName;

use self::cookieless::{Cookieless, LIST_LIFETIME};
use self::fetch::{Ack, CallerId, Fetch, Scope};

/// Spring Cloud LoadBalancer's default cache TTL, plus one second to apply a response.
const CLIENT_CACHE_TTL: Duration = Duration::from_secs(36);

/// Time within which a client fetches the full list after noticing that it missed a delta.
const RECONCILE_WINDOW: Duration = Duration::from_secs(1);

/// The polling interval assumed for a new caller, which is Spring's default.
const DEFAULT_POLL_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(120);

/// Maximum time that a plaintext client can delay the acknowledgment of a change.
const ACK_DELAY_MAX: Duration = LIST_LIFETIME;

/// Limit on the combined number of tracked callers and recent cookieless requests.
///
/// Callers beyond the limit are merged into a single caller that never acknowledges anything.
const RECORDS_MAX: usize = 200_000;

/// Maximum number of revisions per caller that can be waiting for its cache to expire.
const PENDING_MAX: usize = 64;

/// A class of clients that all receive the same list.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Audience {
    /// Clients that may read all services.
    Trusted,
    /// Plaintext clients, which may only read the services listed in `--eureka-plaintext`.
    Plaintext,
}

#[derive(Debug, Default)]
pub(super) struct EurekaCallers {
    /// The services that appear in the list.
    pub(super) services: BTreeSet<ServiceName>,
    callers: HashMap<CallerId, Caller>,
    cookieless: Cookieless,
    /// The registry's recent revisions. Each counts as acknowledged once it's [`ACK_DELAY_MAX`]
    /// old.
    recent_revisions: VecDeque<PendingRevision>,
    /// The newest revision that is at least [`ACK_DELAY_MAX`] old. Every caller is treated as
    /// having acknowledged it.
    overdue_revision: u64,
}

#[derive(Debug)]
struct Caller {
    /// The newest revision that counts as acknowledged.
    acked_revision: u64,
    /// Revisions that the client has received but may not be using yet. Each counts as acknowledged
    /// once the client's load balancer is certain to have picked it up.
    pending: VecDeque<PendingRevision>,
    last_fetch: Fetch,
    fetched_at: Duration,
    /// The last two polling intervals.
    intervals: [Duration; 2],
}

/// A revision that will count as acknowledged at `due_at`.
#[derive(Debug)]
struct PendingRevision {
    revision: u64,
    due_at: Duration,
}

impl EurekaCallers {
    pub(super) fn record(&mut self, now: Duration, mut id: CallerId, mut fetch: Fetch) {
        // If a client's first request is rejected, it has no list and can't send traffic, so there
        // is nothing to track. A known client must still be tracked after a rejection, because it
        // keeps using its old list.
        if fetch.may_leave_no_list() && !self.cookieless.contains(&id.name) {
            return;
        }

        let is_full = self.callers.len() + self.cookieless.request_count() >= RECORDS_MAX;
        if is_full && !self.callers.contains_key(&id) {
            // Callers beyond the limit share one record. Clearing `sent` prevents that record from
            // acknowledging anything.
            id = CallerId {
                number: 0,
                name: "other callers (tracking limit reached)".to_owned(),
            };
            fetch.sent = None;
        } else if !fetch.has_cookie {
            return self.cookieless.record(now, id, fetch);
        }

        // A client's first request has no cookie, so it was recorded in `cookieless`. Now that a
        // cookie identifies the client, move that first request into a per-client record.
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

    /// Returns whether this replica recently sent a list to a cookieless client with this name.
    pub(super) fn has_served(&self, name: &str) -> bool {
        self.cookieless.has_served(name)
    }

    /// Confirms pending revisions that are due and removes callers that have stopped polling.
    pub(super) fn expire(&mut self, now: Duration) {
        self.callers.retain(|_, caller| {
            caller.acked_revision = caller
                .acked_revision
                .max(take_due(&mut caller.pending, now));

            // A caller is kept until it has missed two polls and its cache has expired.
            let [before, last] = caller.intervals;
            now < caller.fetched_at + 2 * before.max(last) + CLIENT_CACHE_TTL
        });

        self.cookieless.expire(now);
        self.overdue_revision = self
            .overdue_revision
            .max(take_due(&mut self.recent_revisions, now));
    }

    /// Schedules `revision` to count as acknowledged after [`ACK_DELAY_MAX`], regardless of what
    /// callers do.
    pub(super) fn limit_delay(&mut self, now: Duration, revision: u64) {
        self.recent_revisions.push_back(PendingRevision {
            revision,
            due_at: now + ACK_DELAY_MAX,
        });
    }

    pub(super) fn count(&self) -> usize {
        self.callers.len() + self.cookieless.acks().len()
    }

    /// Returns every caller's ack, or nothing if `service` isn't in the list.
    pub(super) fn acks(&self, service: &ServiceName) -> impl Iterator<Item = Ack<'_>> {
        let with_cookie = self.callers.iter().map(|(id, caller)| Ack {
            number: id.number,
            name: &id.name,
            host: Some(caller.last_fetch.host),
            revision: caller.acked_revision,
            ignores_hashes: false,
        });
        let is_listed = self.services.contains(service);
        let acks = is_listed.then_some(with_cookie.chain(self.cookieless.acks()));
        acks.into_iter().flatten().map(|ack| Ack {
            revision: ack.revision.max(self.overdue_revision),
            ..ack
        })
    }
}

impl Caller {
    /// Starts tracking a caller. A client's first list is acknowledged immediately, since it can't
    /// have an older one cached.
    fn new(now: Duration, fetch: Fetch) -> Caller {
        let first_list = if fetch.has_list() { None } else { fetch.sent };
        Caller {
            acked_revision: first_list.map_or(0, |sent| sent.revision),
            pending: VecDeque::new(),
            last_fetch: fetch,
            fetched_at: now,
            intervals: [DEFAULT_POLL_INTERVAL; 2],
        }
    }

    fn record(&mut self, now: Duration, fetch: Fetch) {
        if self.last_fetch.scope == Scope::Delta && fetch.scope == Scope::All {
            // A full fetch after a delta means that the client's list was out of sync, so it may
            // never have applied the pending revisions.
            self.pending.clear();
        } else {
            let interval = now.saturating_sub(self.fetched_at).min(POLL_INTERVAL_MAX);
            self.intervals = [self.intervals[1], interval];

            // The previous response can only be confirmed if both of these hold:
            // - The client sent back that response's cookie, proving that the response arrived.
            // - The current response contains a list or delta. Its hash lets the client detect that
            //   its own list is out of sync.
            if let Some(sent) = self.last_fetch.sent
                && fetch.cookie_sequence == Some(sent.sequence)
                && fetch.sent.is_some()
                && self.pending.len() < PENDING_MAX
            {
                let cached_until = if fetch.has_cache {
                    self.fetched_at + CLIENT_CACHE_TTL
                } else {
                    self.fetched_at
                };
                self.pending.push_back(PendingRevision {
                    revision: sent.revision,
                    due_at: cached_until.max(now + RECONCILE_WINDOW),
                });
            }
        }

        self.last_fetch = fetch;
        self.fetched_at = now;
    }
}

/// Removes all revisions that are due and returns the newest, or 0 if none are due.
fn take_due(revisions: &mut VecDeque<PendingRevision>, now: Duration) -> u64 {
    let due = revisions
        .iter()
        .take_while(|pending| pending.due_at <= now)
        .count();
    revisions
        .drain(..due)
        .next_back()
        .map_or(0, |pending| pending.revision)
}

#[cfg(test)]
mod tests {
    use super::fetch::Version;
    use super::*;

    struct Client(EurekaCallers, bool);

    impl Client {
        /// Creates a client that fetched version 1 at time 0.
        fn start(has_cache: bool) -> Client {
            let mut client = Client(EurekaCallers::default(), has_cache);
            client.0.services.insert("catalog".parse().unwrap());
            client.fetch(0, false, None, 1);
            client
        }

        fn fetch(&mut self, second: u64, is_delta: bool, cookie_sequence: Option<u64>, sent: u64) {
            let fetch = Fetch {
                host: [127, 0, 0, 1].into(),
                scope: if is_delta { Scope::Delta } else { Scope::All },
                has_cookie: cookie_sequence.is_some(),
                is_rejected: false,
                has_cache: self.1,
                cookie_sequence,
                // A delta request without a cookie gets an empty delta.
                sent: (!is_delta || cookie_sequence.is_some()).then_some(Version {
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
    fn ack_requires_returned_cookie_and_expired_cache() {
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
    fn caller_expires_after_two_missed_polls_plus_cache_ttl() {
        let mut client = Client::start(true);
        client.fetch(30, true, Some(1), 1);
        assert_eq!([client.ack(125), client.ack(126)], [Some(1), None]);
    }

    #[test]
    fn cookieless_client_acks_once_its_old_list_expires() {
        let mut client = Client::start(true);
        for (second, revision) in [(30, 1), (60, 2), (90, 2)] {
            client.fetch(second, true, None, revision);
            client.fetch(second, false, None, revision);
        }
        assert_eq!([client.ack(99), client.ack(100)], [Some(1), Some(2)]);
        assert_eq!(client.0.count(), 1);
    }

    #[test]
    fn rejected_client_is_tracked_only_if_it_has_a_list() {
        let mut client = Client::start(true);
        let rejected = Fetch {
            host: [127, 0, 0, 1].into(),
            scope: Scope::All,
            has_cookie: false,
            has_cache: true,
            cookie_sequence: None,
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
    fn detects_client_ignoring_hashes_on_shared_host() {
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
    fn plaintext_client_delays_ack_by_at_most_70_seconds() {
        let mut client = Client::start(true);
        client.0.limit_delay(Duration::ZERO, 2);
        client.fetch(60, true, Some(1), 2);
        assert_eq!([client.ack(69), client.ack(70)], [Some(1), Some(2)]);
    }
}
