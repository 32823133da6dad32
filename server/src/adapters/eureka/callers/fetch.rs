//! Types that describe Eureka list requests and the acks inferred from them.

use std::net::IpAddr;

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct CallerId {
    /// The number from the request's cookie, or a newly assigned one if there was no cookie.
    pub number: u64,
    /// The client's identity, host and user agent. Including these prevents one client from
    /// impersonating another by reusing its number.
    pub name: String,
}

/// A list request and its outcome.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fetch {
    pub host: IpAddr,
    pub scope: Scope,
    pub has_cookie: bool,
    /// Whether the client's load balancer caches the list. Assumed true unless the client uses the
    /// `/eureka/uncached/` path.
    pub has_cache: bool,
    /// The sequence number in the request's cookie, if the cookie was issued for this list.
    pub cookie_sequence: Option<u64>,
    /// The version sent in the response, or `None` if the response contained no list.
    pub sent: Option<Version>,
    /// Whether the response is an error.
    pub is_rejected: bool,
}

/// How much of the list a client requested.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Scope {
    All,
    Delta,
    OneService,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Version {
    /// Incremented whenever a list entry changes.
    pub sequence: u64,
    /// The registry revision that the list reflects.
    pub revision: u64,
}

/// The revision that a caller is believed to be using, judging by its recent requests.
#[derive(Debug)]
pub(crate) struct Ack<'a> {
    pub number: u64,
    pub name: &'a str,
    pub host: Option<IpAddr>,
    /// The oldest revision that the caller may still be using.
    pub revision: u64,
    /// Whether the caller keeps requesting deltas despite hash mismatches.
    pub ignores_hashes: bool,
}

impl Fetch {
    /// Returns whether the request implies that the client already has a list.
    pub(crate) fn has_list(&self) -> bool {
        self.scope == Scope::Delta || self.has_cookie
    }

    /// Returns whether the client may still be without a list after this request.
    pub(crate) fn may_leave_no_list(&self) -> bool {
        self.is_rejected && !self.has_list()
    }

    /// Returns whether the response used a mismatched hash to trigger a full fetch.
    pub(super) fn is_mismatched_delta(&self) -> bool {
        self.scope == Scope::Delta && self.sent.is_none() && !self.is_rejected
    }
}
