//! The callers that poll one Eureka list, and the revisions that they use (pure).
//!
//! Each of them gets all services of the list. So it has one ack, and not one for each service.
//! The ack is inferred: the cookie of a response has returned, no full fetch has followed, and the
//! cache of the balancer has expired.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use trimtab_registry::name::ServiceName;

/// The default TTL of Spring Cloud LoadBalancer's cache, and a second to apply a response.
const CACHED_FOR: Duration = Duration::from_secs(36);

/// A client that has missed a delta fetches the full list within this time.
const REPAIRS_WITHIN: Duration = Duration::from_secs(1);

const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);
const INTERVAL_MAX: Duration = Duration::from_secs(120);

/// How long a client without a certificate can delay a change. Also the life of an id whose cookie
/// never returns, such as that of `curl`.
const DELAY_MAX: Duration = Duration::from_secs(70);

/// Further callers count as one that confirms nothing.
const CALLERS_MAX: usize = 50_000;

/// The revisions of one caller that wait for its cache.
const PENDING_MAX: usize = 64;

/// The clients that share a list.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Audience {
    /// They may read all services.
    Trusted,
    /// Those of `--eureka-plain-text`.
    PlainText,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct CallerId {
    /// From the cookie.
    pub number: u64,
    /// The identity and the host of the client. So another client cannot use the number.
    pub name: String,
}

/// One request for the list, and its response.
#[derive(Clone, Copy, Debug)]
pub struct Fetch {
    pub is_delta: bool,
    /// Whether the client may have a list already.
    pub has_list: bool,
    pub has_cache: bool,
    /// The sequence number in the cookie, if it is from this list.
    pub returned: Option<u64>,
    /// `None`: the response has no list.
    pub sent: Option<Version>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Version {
    /// Rises when an entry of the list changes.
    pub sequence: u64,
    /// The list has all changes up to this revision.
    pub revision: u64,
}

#[derive(Debug, Default)]
pub struct EurekaCallers {
    pub(super) services: BTreeSet<ServiceName>,
    callers: HashMap<CallerId, Caller>,
    /// The revisions of the last [`DELAY_MAX`], with their times.
    recent: VecDeque<(Duration, u64)>,
    /// The revision before those. It counts as confirmed by all.
    overdue: u64,
}

#[derive(Debug)]
struct Caller {
    confirmed: u64,
    /// Revisions that the client has received, and when its balancer uses them.
    pending: VecDeque<(Duration, u64)>,
    last: Fetch,
    fetched_at: Duration,
    /// The last two times between polls. `None` until the cookie has returned.
    intervals: Option<[Duration; 2]>,
}

impl EurekaCallers {
    pub(super) fn record(&mut self, now: Duration, mut id: CallerId, mut fetch: Fetch) {
        if self.callers.len() >= CALLERS_MAX && !self.callers.contains_key(&id) {
            id = CallerId {
                number: 0,
                name: format!("callers beyond the first {CALLERS_MAX}"),
            };
            fetch.sent = None;
        }
        self.callers
            .entry(id)
            .and_modify(|caller| caller.record(now, fetch))
            .or_insert_with(|| Caller {
                confirmed: fetch
                    .sent
                    .filter(|_| !fetch.has_list)
                    .map_or(0, |sent| sent.revision),
                pending: VecDeque::new(),
                last: fetch,
                fetched_at: now,
                intervals: None,
            });
    }

    /// Confirms revisions whose time has come, and forgets callers that have stopped polling.
    pub(super) fn expire(&mut self, now: Duration) {
        self.callers.retain(|_, caller| {
            caller.confirmed = caller.confirmed.max(take_due(&mut caller.pending, now));
            let life = caller
                .intervals
                .map_or(DELAY_MAX, |[a, b]| 2 * a.max(b) + CACHED_FOR);
            now < caller.fetched_at + life
        });
        self.overdue = self.overdue.max(take_due(&mut self.recent, now));
    }

    /// After [`DELAY_MAX`], `revision` counts as confirmed whatever the callers do.
    pub(super) fn limit_delay(&mut self, now: Duration, revision: u64) {
        self.recent.push_back((now + DELAY_MAX, revision));
    }

    pub(super) fn count(&self) -> usize {
        self.callers.len()
    }

    /// The callers of a service, and their acks.
    pub(super) fn of(&self, service: &ServiceName) -> impl Iterator<Item = (&CallerId, u64)> {
        let callers = self.services.contains(service).then_some(&self.callers);
        callers
            .into_iter()
            .flatten()
            .map(|(id, caller)| (id, caller.confirmed.max(self.overdue)))
    }
}

impl Caller {
    fn record(&mut self, now: Duration, fetch: Fetch) {
        if self.last.is_delta && !fetch.is_delta {
            // The list of the client was wrong.
            self.pending.clear();
        } else {
            let before = self.intervals.map_or(DEFAULT_INTERVAL, |[_, last]| last);
            self.intervals = Some([
                before,
                now.saturating_sub(self.fetched_at).min(INTERVAL_MAX),
            ]);
            // Without a list in this response, the client cannot notice that it has missed a delta.
            if let (Some(sent), Some(_)) = (self.last.sent, fetch.sent)
                && fetch.returned == Some(sent.sequence)
                && self.pending.len() < PENDING_MAX
            {
                let cached_until = self.fetched_at + CACHED_FOR * u32::from(fetch.has_cache);
                self.pending
                    .push_back((cached_until.max(now + REPAIRS_WITHIN), sent.revision));
            }
        }
        (self.last, self.fetched_at) = (fetch, now);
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
                is_delta,
                has_list: returned.is_some(),
                has_cache: self.1,
                returned,
                sent: Some(Version {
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
                .of(&"catalog".parse().unwrap())
                .map(|(_, ack)| ack)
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
    fn client_without_a_certificate_delays_a_change_by_70_s_at_most() {
        let mut client = Client::start(true);
        client.0.limit_delay(Duration::ZERO, 2);
        client.fetch(60, true, Some(1), 2);
        assert_eq!([client.ack(69), client.ack(70)], [Some(1), Some(2)]);
    }
}
