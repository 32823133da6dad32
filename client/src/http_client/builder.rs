//! The settings of an HTTP client.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;

use crate::balancer::BalancerBuilder;
use crate::client_inner::ClientInner;
use crate::error::Error;
#[cfg(feature = "reqwest")]
use crate::http_client::reqwest_client::HttpClient;
use crate::http_client::service::{HttpService, Settings};

/// Settings of an HTTP client. Created by [`Client::http`](crate::Client::http).
#[derive(Debug, Clone)]
#[must_use = "call build_reqwest() or build_service() to get the client"]
pub struct HttpBuilder {
    settings: Settings,
    services: Vec<BalancerBuilder>,
}

impl HttpBuilder {
    pub(crate) fn new(client: Arc<ClientInner>) -> Self {
        Self {
            settings: Settings {
                client,
                timeout: None,
                headers: HeaderMap::new(),
                uses_http2: false,
            },
            services: Vec::new(),
        }
    }

    /// The time limit of each request, with all its attempts and the body of its response. The
    /// limit of a [`service`](Self::service) or of a request replaces it. Default: no limit.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = Some(timeout);
        self
    }

    /// Adds these headers to each request that does not have them.
    pub fn default_headers(mut self, headers: HeaderMap) -> Self {
        self.settings.headers.extend(headers);
        self
    }

    /// Sends all requests by HTTP/2, which all instances must then speak. Upgrades need HTTP/1.1,
    /// so this client refuses them.
    pub fn http2_prior_knowledge(mut self) -> Self {
        self.settings.uses_http2 = true;
        self
    }

    /// Uses these settings for one service, as in
    /// `.service(client.service("prices").idempotent(true))`.
    ///
    /// The client watches this service from its start, and other services from their first
    /// request. So name a service that you rarely call: its first request then also works while
    /// the registry is unavailable.
    pub fn service(mut self, service: BalancerBuilder) -> Self {
        self.services.push(service);
        self
    }

    /// Returns a tower service, for users of hyper and for proxies.
    ///
    /// # Errors
    /// [`Error::Invalid`]: a [`service`](Self::service) is named twice, or its name or one of its
    /// settings is not valid.
    pub fn build_service(self) -> Result<HttpService, Error> {
        HttpService::new(self.settings, &self.services)
    }

    /// Returns a client with the methods and the responses of reqwest.
    ///
    /// # Errors
    /// As [`build_service`](Self::build_service), and as reqwest's `ClientBuilder::build`.
    ///
    /// # Panics
    /// As reqwest does with its feature `rustls-no-provider`, if no provider is installed yet.
    #[cfg(feature = "reqwest")]
    pub fn build_reqwest(self) -> Result<HttpClient, Error> {
        HttpClient::new(self.build_service()?)
    }
}
