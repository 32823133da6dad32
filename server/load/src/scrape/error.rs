//! Why a scrape has no result.

use std::net::IpAddr;

use trimtab_proto::metrics_endpoint::{KEY, RULE};

/// An instance can register any address. So no message has a part of a response.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum ScrapeError {
    #[error("it names no endpoint. Register it with --metrics /PATH")]
    NoEndpoint,
    #[error("its metadata {KEY} must be {RULE}")]
    InvalidEndpoint,
    #[error(
        "the registry does not scrape {0}, because that address is local to its machine or link"
    )]
    LocalAddress(IpAddr),
    #[error("the request failed: {0}")]
    Request(String),
    #[error("it answers with the status {0}. Only 200 counts, and no redirect is followed")]
    Status(u16),
    #[error(
        "it does not serve {0}. In Spring Boot, add the dependency micrometer-registry-prometheus, \
         and add prometheus to management.endpoints.web.exposure.include. For another path, set the metadata {KEY}"
    )]
    NotExposed(String),
    #[error("its response did not end in time")]
    Timeout,
    #[error("its response has more than 16 MiB")]
    TooLarge,
    #[error("its response has no known metric in the text format of Prometheus")]
    NoMetrics,
    /// It does not count against a release.
    #[error("the registry skipped the scrape, because it had too many others")]
    Skipped,
}
