//! Finds the method of a request, which decides how the request is admitted. A request without a
//! method is refused. `api/methods.rs` has the table of all methods.

use self::Api::{Get, Grpc, Post};
use self::Kind::Keepalive;
use crate::auth::access::Access::{self, Backup, Deploy, Operate, Probe, Replicate};
use crate::callers::connected::Protocol;
use crate::net::admission::rejection::AdmissionError;

/// A gRPC method or an HTTP route.
#[derive(Debug)]
pub(crate) struct Method {
    pub(crate) api: Api,
    /// In an HTTP route, `{name}` stands for one segment, and `{*name}` for the rest.
    pub(crate) path: &'static str,
    pub(crate) access: Access,
    pub(crate) kind: Kind,
    /// What a user does to send it, for error messages.
    pub(crate) action: &'static str,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Api {
    Grpc,
    /// HTTP GET or HEAD. It changes nothing.
    Get,
    Post,
    Put,
    Delete,
}

/// Decides the maximum size of a request, and what it takes of a quota.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Kind {
    /// A small unary request that is answered at once.
    Lookup,
    /// A small unary request that reads a large part of the registry, or asks other replicas.
    LongRead,
    /// A unary request that goes through Raft.
    Change,
    /// A small request that waits for others: for the acks of all replicas, or for a scrape.
    Follow,
    /// The stream on which a caller follows routes. Refused under memory pressure.
    Subscription(Protocol),
    /// A stream or request that renews leases. Always admitted.
    Keepalive,
    /// Any other stream.
    Stream,
    /// A request between replicas. Raft messages are larger than those of clients.
    Peer,
}

/// The requests of each protocol.
#[derive(Debug, Default)]
pub(crate) struct Methods {
    pub(crate) grpc: Vec<&'static Method>,
    pub(crate) http: Vec<&'static Method>,
    pub(crate) eureka: Vec<&'static Method>,
}

impl Api {
    fn from_verb(verb: &http::Method) -> Option<Api> {
        match *verb {
            http::Method::GET | http::Method::HEAD => Some(Get),
            http::Method::POST => Some(Post),
            http::Method::PUT => Some(Api::Put),
            http::Method::DELETE => Some(Api::Delete),
            _ => None,
        }
    }
}

impl Methods {
    pub(super) fn find_grpc(&self, path: &str) -> Result<&'static Method, AdmissionError> {
        self.grpc
            .iter()
            .copied()
            .find(|method| method.path == path)
            .ok_or(AdmissionError::UnknownMethod)
    }

    pub(super) fn find_http(
        &self,
        verb: &http::Method,
        path: &str,
    ) -> Result<&'static Method, AdmissionError> {
        let api = Api::from_verb(verb);
        let routes = || {
            self.http
                .iter()
                .copied()
                .filter(|method| matches(method.path, path))
        };
        if let Some(method) = routes().find(|method| Some(method.api) == api) {
            return Ok(method);
        }

        let has = |api| routes().any(|method| method.api == api);
        Err(match (has(Get), has(Post)) {
            (true, true) => AdmissionError::WrongHttpMethod("GET, HEAD, POST"),
            (true, false) => AdmissionError::WrongHttpMethod("GET, HEAD"),
            (false, true) => AdmissionError::WrongHttpMethod("POST"),
            (false, false) => AdmissionError::UnknownMethod,
        })
    }

    pub(super) fn find_eureka(
        &self,
        verb: &http::Method,
        path: &str,
    ) -> Result<&'static Method, AdmissionError> {
        let path = path
            .trim_end_matches('/')
            .replacen("/eureka/uncached/", "/eureka/", 1);
        let api = Api::from_verb(verb);
        self.eureka
            .iter()
            .copied()
            .find(|method| Some(method.api) == api && matches(method.path, &path))
            .ok_or(AdmissionError::UnknownMethod)
    }
}

impl Method {
    /// The name of a gRPC method, or the path of an HTTP route.
    pub(super) fn name(&self) -> &'static str {
        match self.api {
            Grpc => self.path.rsplit('/').next().unwrap_or_default(),
            _ => self.path,
        }
    }

    /// Whether this is a change by an operator or deploy job, as opposed to a registration.
    pub(super) fn is_operator_change(&self) -> bool {
        self.kind == Kind::Change && matches!(self.access, Deploy | Operate)
    }

    /// Whether memory pressure never delays it. Without TLS, only the method tells that a client is
    /// an operator or a replica.
    pub(super) fn is_essential(&self) -> bool {
        self.kind == Keepalive
            || matches!(
                self.access,
                Access::Sync | Deploy | Backup | Operate | Probe | Replicate
            )
    }
}

fn matches(route: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    for expected in route.split('/') {
        match segments.next() {
            Some(segment) if segment == expected => {}
            Some("") | None => return false,
            Some(_) if expected.starts_with("{*") => return true,
            Some(_) if expected.starts_with('{') => {}
            Some(_) => return false,
        }
    }
    segments.next().is_none()
}
