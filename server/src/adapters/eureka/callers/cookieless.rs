//! Tracks Eureka callers that haven't sent back a cookie.
//!
//! Many clients don't store cookies, which makes processes on the same host indistinguishable. All
//! cookieless requests with the same host and user agent therefore count as one caller. That
//! caller's ack is the oldest revision fetched within [`LIST_LIFETIME`], so one process can't
//! acknowledge a change on behalf of another.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use super::fetch::{Ack, CallerId, Fetch, Scope};

/// How long a list can stay in use after it's fetched.
///
/// By default, Spring polls every 30 seconds, and its load balancer caches the old list for
/// another 35.
pub(super) const LIST_LIFETIME: Duration = Duration::from_secs(70);

/// How long a cookieless client has to follow a delta request with a full fetch.
///
/// These clients always get a delta with a mismatched hash, which triggers a full fetch unless the
/// client ignores hashes.
const FULL_FETCH_WINDOW: Duration = Duration::from_secs(5);

/// Number of mismatched deltas without a full fetch before a client is assumed to ignore hashes.
const IGNORED_DELTAS_MIN: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Cookieless {
    /// Each host's recent requests, keyed by [`CallerId::name`].
    hosts: HashMap<String, Host>,
    /// Total number of requests stored across all hosts.
    request_count: usize,
}

#[derive(Debug, Default)]
struct Host {
    /// The random caller number that this replica reports for the host. Other replicas may be
    /// serving different processes on the same host, so each replica uses its own number.
    number: u64,
    /// Requests received within the last [`LIST_LIFETIME`], oldest first.
    requests: VecDeque<Request>,
    /// The oldest revision that any process on the host may still be using.
    acked_revision: u64,
    ignores_hashes: bool,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    /// The caller number in the cookie sent with the response.
    number: u64,
    /// When the request arrived, measured from the replica's start.
    at: Duration,
    fetch: Fetch,
}

impl Cookieless {
    pub(super) fn record(&mut self, now: Duration, id: CallerId, fetch: Fetch) {
        let host = self.hosts.entry(id.name).or_insert_with(|| Host {
            number: id.number.wrapping_add(1),
            ..Host::default()
        });
        if fetch.scope == Scope::All && fetch.sent.is_some() {
            // This full fetch is probably a reaction to a recent mismatched delta. Remove the delta
            // request so that it isn't counted as a client with a stale list.
            let delta = host
                .requests
                .iter()
                .enumerate()
                .rev()
                .take_while(|(_, request)| now < request.at + FULL_FETCH_WINDOW)
                .find(|(_, request)| request.awaits_full_fetch(now))
                .map(|(index, _)| index);
            if let Some(index) = delta {
                host.requests.remove(index);
                self.request_count -= 1;
            }
        }

        host.requests.push_back(Request {
            number: id.number,
            at: now,
            fetch,
        });
        self.request_count += 1;

        // Updating the ack scans all of the host's requests, so only do it eagerly for the first
        // request. `expire` handles the rest.
        if host.requests.len() == 1 {
            host.update_ack(now);
        }
    }

    /// Finds the request whose response set the cookie for `id`. Removes that request and returns
    /// it with its arrival time.
    pub(super) fn take(&mut self, now: Duration, id: &CallerId) -> Option<(Duration, Fetch)> {
        let host = self.hosts.get_mut(&id.name)?;
        let index = host
            .requests
            .iter()
            .position(|request| request.number == id.number)?;
        let request = host.requests.remove(index)?;
        self.request_count -= 1;

        host.update_ack(now);
        if host.requests.is_empty() {
            self.hosts.remove(&id.name);
        }
        Some((request.at, request.fetch))
    }

    /// Drops requests older than [`LIST_LIFETIME`] and recomputes each host's ack.
    pub(super) fn expire(&mut self, now: Duration) {
        self.hosts.retain(|_, host| {
            host.requests
                .retain(|request| now < request.at + LIST_LIFETIME);
            host.update_ack(now);
            !host.requests.is_empty()
        });
        self.request_count = self.hosts.values().map(|host| host.requests.len()).sum();
    }

    /// Returns whether this replica sent a list to the host within the last [`LIST_LIFETIME`].
    pub(super) fn has_served(&self, name: &str) -> bool {
        self.hosts.get(name).is_some_and(|host| {
            host.requests
                .iter()
                .any(|request| request.fetch.sent.is_some())
        })
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.hosts.contains_key(name)
    }

    pub(super) fn request_count(&self) -> usize {
        self.request_count
    }

    /// Returns one ack per host.
    pub(super) fn acks(&self) -> impl ExactSizeIterator<Item = Ack<'_>> {
        self.hosts.iter().map(|(name, host)| Ack {
            number: host.number,
            name,
            host: host.requests.back().map(|request| request.fetch.host),
            revision: host.acked_revision,
            ignores_hashes: host.ignores_hashes,
        })
    }
}

impl Host {
    fn update_ack(&mut self, now: Duration) {
        let settled = self
            .requests
            .iter()
            .filter(|request| !request.awaits_full_fetch(now));

        // If a response contained no list, the client is still using an earlier list of unknown
        // age. Count such a request as revision 0.
        let revisions = settled
            .clone()
            .map(|request| request.fetch.sent.map_or(0, |sent| sent.revision));
        self.acked_revision = revisions.min().unwrap_or_default();

        let ignored = settled.filter(|request| request.fetch.is_mismatched_delta());
        self.ignores_hashes = ignored.count() >= IGNORED_DELTAS_MIN;
    }
}

impl Request {
    fn awaits_full_fetch(&self, now: Duration) -> bool {
        self.fetch.scope == Scope::Delta && now < self.at + FULL_FETCH_WINDOW
    }
}
