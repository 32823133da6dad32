//! Protects against cross-site request forgery and DNS rebinding.
//!
//! `trimtab console` uses the same checks.

use std::net::IpAddr;

use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderValue, Request};

/// A request that may come from another site.
#[derive(Debug, thiserror::Error)]
pub enum CrossOrigin {
    /// The `Host` header isn't an accepted name.
    #[error("host {0:?} is not allowed; use an IP address")]
    Host(HeaderValue),
    /// The `Origin` header doesn't match the host.
    #[error("cross-origin requests from {0:?} are not allowed")]
    Origin(HeaderValue),
}

/// Validates the `Host` header to prevent DNS rebinding.
///
/// # Errors
/// Returns [`CrossOrigin::Host`] unless the host is an IP address, `localhost` or in `accepted`.
pub fn check_host<B>(request: &Request<B>, accepted: &[String]) -> Result<(), CrossOrigin> {
    // Browsers always send `Host`, so a request without it can't be a rebinding attack.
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

/// Rejects cross-origin requests.
///
/// # Errors
/// Returns [`CrossOrigin::Origin`] if the `Origin` header is present and doesn't match the host.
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

    // Accept either scheme, because a reverse proxy may terminate TLS.
    let origin_host = |scheme: &str| origin.as_bytes().strip_prefix(scheme.as_bytes());
    match origin_host("http://").or(origin_host("https://")) {
        Some(origin) if Some(origin) == host => Ok(()),
        _ => Err(CrossOrigin::Origin(origin.clone())),
    }
}
