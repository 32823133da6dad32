//! Matches each request to a method, which determines how it's admitted.
//!
//! Requests that match no method are rejected. The method table is in `api/methods.rs`.

use self::Api::{Get, Grpc, Post};
use self::Kind::Keepalive;
use crate::auth::access::Access::{self, Backup, Deploy, Operate, Probe, Replicate};
use crate::callers::connected::Protocol;
use crate::net::admission::rejection::AdmissionError;

/// A gRPC method or an HTTP route.
#[derive(Debug)]
pub(crate) struct Method {
    pub(crate) api: Api,
    /// In HTTP routes, `{name}` matches one segment and `{*name}` matches the rest of the path.
    pub(crate) path: &'static str,
    pub(crate) access: Access,
    pub(crate) kind: Kind,
    /// The user-facing action to mention in permission errors, such as a CLI command.
    pub(crate) action: &'static str,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Api {
    Grpc,
    /// A read-only HTTP GET or HEAD request.
    Get,
    Post,
    Put,
    Delete,
}

/// A method's cost class, which determines its request size limit and quota charge.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Kind {
    /// A small unary request that completes immediately.
    Lookup,
    /// A small unary request that scans much of the registry or queries other replicas.
    LongRead,
    /// A unary request that goes through Raft.
    Change,
    /// A small request that waits on other processes, for example to collect acks from all replicas
    /// or to scrape metrics.
    Follow,
    /// A stream that delivers route updates to a caller. Rejected under memory pressure.
    Subscription(Protocol),
    /// A stream or request that renews leases. Always admitted.
    Keepalive,
    /// Any other stream.
    Stream,
    /// A request between replicas. Raft messages can exceed the size limit for clients.
    Peer,
}

/// The method table for each protocol.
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
                .filter(|method| route_matches(method.path, path))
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
            .find(|method| Some(method.api) == api && route_matches(method.path, &path))
            .ok_or(AdmissionError::UnknownMethod)
    }
}

impl Method {
    /// Returns the gRPC method name or the HTTP route's path.
    pub(super) fn name(&self) -> &'static str {
        match self.api {
            Grpc => self.path.rsplit('/').next().unwrap_or_default(),
            Get | Post | Api::Put | Api::Delete => self.path,
        }
    }

    /// Returns whether this is a change made by an operator or deploy job, as opposed to a
    /// registration.
    pub(super) fn is_operator_change(&self) -> bool {
        self.kind == Kind::Change && matches!(self.access, Deploy | Operate)
    }

    /// Returns whether responses are exempt from throttling under memory pressure.
    ///
    /// Without TLS, operators and replicas can only be recognized by the methods they call, so
    /// those methods are exempt.
    pub(super) fn is_essential(&self) -> bool {
        self.kind == Keepalive
            || matches!(
                self.access,
                Access::Sync | Deploy | Backup | Operate | Probe | Replicate
            )
    }
}

fn route_matches(route: &str, path: &str) -> bool {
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
