//! What a replica knows about the requests for a Eureka list.

use std::net::IpAddr;

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct CallerId {
    /// From the cookie of the request, or else from the one that the response offers.
    pub number: u64,
    /// The identity, the host and the program of the client. So another client cannot use the
    /// number.
    pub name: String,
}

/// One request for the list, and its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fetch {
    pub host: IpAddr,
    pub scope: Scope,
    pub has_cookie: bool,
    pub has_cache: bool,
    /// The sequence number in the cookie, if it is from this list.
    pub returned: Option<u64>,
    /// `None`: the response has no list.
    pub sent: Option<Version>,
    /// Whether the response is an error.
    pub is_rejected: bool,
}

/// What a client asks for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Scope {
    All,
    Delta,
    OneService,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Version {
    /// Rises when an entry of the list changes.
    pub sequence: u64,
    /// The list has all changes up to this revision.
    pub revision: u64,
}

/// What a replica has concluded from the requests of one caller.
#[derive(Debug)]
pub(crate) struct Ack<'a> {
    pub number: u64,
    pub name: &'a str,
    pub host: Option<IpAddr>,
    /// The caller uses no list that is older than this revision.
    pub revision: u64,
    /// Whether it asks only for deltas, although they have a wrong hash.
    pub ignores_hashes: bool,
}

impl Fetch {
    /// Whether the request shows that the client has a list already.
    pub(crate) fn has_list(&self) -> bool {
        self.scope == Scope::Delta || self.has_cookie
    }

    /// Whether the client may still have no list after this request.
    pub(crate) fn may_leave_no_list(&self) -> bool {
        self.is_rejected && !self.has_list()
    }

    /// Whether the response was the delta that should make the client fetch the full list.
    pub(super) fn is_mismatched_delta(&self) -> bool {
        self.scope == Scope::Delta && self.sent.is_none() && !self.is_rejected
    }
}
