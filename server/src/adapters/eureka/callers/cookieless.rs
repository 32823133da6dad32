//! The callers of a Eureka list that have not returned a cookie (pure).
//!
//! Many clients keep no cookies, so the requests of two processes on one host look alike. All such
//! requests of one host and program therefore count as one caller. Its ack is the oldest list that
//! it has fetched in the last [`LIST_LIFETIME`], so one process does not confirm for another.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use super::fetch::{Ack, CallerId, Fetch, Scope};

/// With Spring's defaults, a client fetches the next list after 30 seconds, and its balancer keeps
/// the old one for 35 more.
pub(super) const LIST_LIFETIME: Duration = Duration::from_secs(70);

/// Without a cookie, a client gets a delta with a wrong hash. If it compares hashes, it fetches the
/// full list within this time.
const FULL_FETCH_WINDOW: Duration = Duration::from_secs(5);

/// A client ignores the hashes if it has not fetched the full list after so many wrong deltas.
const IGNORED_DELTAS_MIN: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Cookieless {
    /// The hosts, by the name in [`CallerId`].
    hosts: HashMap<String, Host>,
    /// The number of requests of all hosts.
    requests: usize,
}

#[derive(Debug, Default)]
struct Host {
    /// A random number. Each replica may serve other processes of the host, so their acks must stay
    /// apart.
    number: u64,
    /// The requests of the last [`LIST_LIFETIME`], the oldest first.
    requests: VecDeque<Request>,
    confirmed: u64,
    ignores_hashes: bool,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    /// The number in the cookie that the response has offered.
    number: u64,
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
            // This full fetch probably comes from the client that has just got a wrong delta. That
            // request is removed, because otherwise it would count as a client with an old list.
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
                self.requests -= 1;
            }
        }

        host.requests.push_back(Request {
            number: id.number,
            at: now,
            fetch,
        });
        self.requests += 1;

        // Only a host's first request updates its ack at once. An update reads all requests of the
        // host, so later ones wait for `expire`.
        if host.requests.len() == 1 {
            host.update(now);
        }
    }

    /// Removes the request whose cookie has returned. Returns its time and its response.
    pub(super) fn take(&mut self, now: Duration, id: &CallerId) -> Option<(Duration, Fetch)> {
        let host = self.hosts.get_mut(&id.name)?;
        let index = host
            .requests
            .iter()
            .position(|request| request.number == id.number)?;
        let request = host.requests.remove(index)?;
        self.requests -= 1;

        host.update(now);
        if host.requests.is_empty() {
            self.hosts.remove(&id.name);
        }
        Some((request.at, request.fetch))
    }

    /// Forgets the lists that no client can use any more.
    pub(super) fn expire(&mut self, now: Duration) {
        self.hosts.retain(|_, host| {
            host.requests
                .retain(|request| now < request.at + LIST_LIFETIME);
            host.update(now);
            !host.requests.is_empty()
        });
        self.requests = self.hosts.values().map(|host| host.requests.len()).sum();
    }

    /// Whether this replica has sent a list to the host within [`LIST_LIFETIME`].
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

    pub(super) fn requests(&self) -> usize {
        self.requests
    }

    /// The ack of each host.
    pub(super) fn acks(&self) -> impl ExactSizeIterator<Item = Ack<'_>> {
        self.hosts.iter().map(|(name, host)| Ack {
            number: host.number,
            name,
            host: host.requests.back().map(|request| request.fetch.host),
            revision: host.confirmed,
            ignores_hashes: host.ignores_hashes,
        })
    }
}

impl Host {
    fn update(&mut self, now: Duration) {
        let settled = self
            .requests
            .iter()
            .filter(|request| !request.awaits_full_fetch(now));

        // A client that has got no list uses one of unknown age, so its request counts as revision
        // 0 and confirms nothing.
        let revisions = settled
            .clone()
            .map(|request| request.fetch.sent.map_or(0, |sent| sent.revision));
        self.confirmed = revisions.min().unwrap_or_default();

        let ignored = settled.filter(|request| request.fetch.is_mismatched_delta());
        self.ignores_hashes = ignored.count() >= IGNORED_DELTAS_MIN;
    }
}

impl Request {
    fn awaits_full_fetch(&self, now: Duration) -> bool {
        self.fetch.scope == Scope::Delta && now < self.at + FULL_FETCH_WINDOW
    }
}
