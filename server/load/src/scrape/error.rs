//! Scrape errors.

use std::net::IpAddr;

use trimtab_proto::metrics_endpoint::{KEY, RULE};

/// An error scraping an instance's metrics.
///
/// Messages never quote the response. An instance can register any address, so quoting could leak
/// data from any server that the registry can reach.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ScrapeError {
    #[error("no metrics endpoint is configured. Register the instance with --metrics /PATH")]
    NoEndpoint,
    #[error("metadata {KEY} must be {RULE}")]
    InvalidEndpoint,
    #[error("the registry doesn't scrape loopback, link-local or metadata addresses such as {0}")]
    LocalAddress(IpAddr),
    #[error("request failed: {0}")]
    Request(String),
    #[error("unexpected HTTP status {0} (expected 200; redirects aren't followed)")]
    Status(u16),
    #[error(
        "{0} isn't exposed. For Spring Boot, add the micrometer-registry-prometheus dependency \
         and list prometheus in management.endpoints.web.exposure.include. To use another path, \
         set the {KEY} metadata"
    )]
    NotExposed(String),
    #[error("request timed out")]
    Timeout,
    #[error("response exceeds 16 MiB")]
    TooLarge,
    #[error("response contains no recognized metrics in Prometheus text format")]
    NoMetrics,
    /// The registry was busy, which doesn't count against the release.
    #[error("skipped because the registry has too many scrapes in progress")]
    Skipped,
}
