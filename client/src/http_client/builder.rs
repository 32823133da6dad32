//! The settings of an HTTP client.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
#[cfg(feature = "reqwest")]
use reqwest_middleware::{ClientBuilder, ClientWithMiddleware};

use crate::balancer::BalancerBuilder;
use crate::client_inner::ClientInner;
use crate::error::Error;
#[cfg(feature = "reqwest")]
use crate::http_client::middleware::HttpMiddleware;
use crate::http_client::service::{HttpService, Settings};

/// The same default as reqwest's.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(30);

/// Settings of an HTTP client. Created by [`Client::http`](crate::Client::http).
#[derive(Debug, Clone)]
#[must_use = "call build_reqwest(), build_middleware() or build_service() to get the client"]
pub struct HttpBuilder {
    settings: Settings,
    services: Vec<BalancerBuilder>,
    #[cfg(feature = "reqwest")]
    follows_redirects: bool,
}

impl HttpBuilder {
    pub(crate) fn new(client: Arc<ClientInner>) -> Self {
        Self {
            settings: Settings {
                client,
                timeout: None,
                headers: HeaderMap::new(),
                uses_http2: false,
                tcp_user_timeout: Some(TCP_USER_TIMEOUT),
            },
            services: Vec::new(),
            #[cfg(feature = "reqwest")]
            follows_redirects: true,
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

    /// How long data sent over HTTP/1.1 may go unacknowledged before Linux closes the connection.
    /// The default is 30 seconds, as in reqwest.
    ///
    /// This detects a lost machine, but it also fails a large upload that the server hasn't started
    /// reading. Raise it, or pass `None`, if uploads can be queued for longer.
    pub fn tcp_user_timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.settings.tcp_user_timeout = timeout.into();
        self
    }

    /// Whether to follow up to 10 redirects within a service, which is the default. A redirect to
    /// another host is then an error. The tower service never follows redirects.
    #[cfg(feature = "reqwest")]
    pub fn follow_redirects(mut self, follow: bool) -> Self {
        self.follows_redirects = follow;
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

    /// Returns a middleware for your own `reqwest-middleware` stack.
    ///
    /// # Errors
    /// As [`build_service`](Self::build_service).
    #[cfg(feature = "reqwest")]
    pub fn build_middleware(self) -> Result<HttpMiddleware, Error> {
        HttpMiddleware::new(self.settings, &self.services, self.follows_redirects)
    }

    /// Returns a default reqwest client with an [`HttpMiddleware`]. This builder's settings only
    /// apply to Trimtab services, so its default headers never reach other hosts.
    ///
    /// # Errors
    /// As [`build_service`](Self::build_service), and as reqwest's `ClientBuilder::build`.
    ///
    /// # Panics
    /// As reqwest does with its feature `rustls-no-provider`, if no provider is installed yet.
    #[cfg(feature = "reqwest")]
    pub fn build_reqwest(self) -> Result<ClientWithMiddleware, Error> {
        let other_hosts = reqwest::Client::builder().build()?;
        let middleware = self.build_middleware()?;
        Ok(ClientBuilder::new(other_hosts).with(middleware).build())
    }
}
