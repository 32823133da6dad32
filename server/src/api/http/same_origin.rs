//! Keeps the pages of other sites from sending requests through the browser of an operator.
//!
//! `trimtab console` makes the same checks.

use std::net::IpAddr;

use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderValue, Request};

/// A request that may come from another site.
#[derive(Debug, thiserror::Error)]
pub enum CrossOrigin {
    /// The `Host` header isn't an accepted name.
    #[error("the host {0:?} is not accepted; use an IP address")]
    Host(HeaderValue),
    /// The `Origin` header doesn't match the host.
    #[error("requests from pages of {0:?} are refused")]
    Origin(HeaderValue),
}

/// Refuses a host name that another site could resolve to this address (DNS rebinding). IP
/// addresses and `localhost` are always accepted.
///
/// # Errors
/// The reason, for the client.
pub fn check_host<B>(request: &Request<B>, accepted: &[String]) -> Result<(), CrossOrigin> {
    // Browsers always send it.
    let Some(header) = request.headers().get(HOST) else {
        return Ok(());
    };

    let authority = Authority::try_from(header.as_bytes()).ok();
    let host = authority.as_ref().map_or("", Authority::host);
    let mut names = accepted.iter().map(String::as_str).chain(["localhost"]);
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    if is_address || names.any(|name| name.eq_ignore_ascii_case(host)) {
        return Ok(());
    }
    Err(CrossOrigin::Host(header.clone()))
}

/// Refuses a request that a page of another origin has sent.
///
/// # Errors
/// The reason, for the client.
pub fn check_origin<B>(request: &Request<B>) -> Result<(), CrossOrigin> {
    let Some(origin) = request.headers().get(ORIGIN) else {
        return Ok(());
    };

    let authority = request
        .uri()
        .authority()
        .map(|authority| authority.as_str().as_bytes());
    let host = request
        .headers()
        .get(HOST)
        .map(HeaderValue::as_bytes)
        .or(authority);

    // A proxy in front of the port may add TLS, so the schemes can differ.
    let origin_host = |scheme: &str| origin.as_bytes().strip_prefix(scheme.as_bytes());
    match origin_host("http://").or(origin_host("https://")) {
        Some(origin) if Some(origin) == host => Ok(()),
        _ => Err(CrossOrigin::Origin(origin.clone())),
    }
}
