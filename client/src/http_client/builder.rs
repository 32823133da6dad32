//! HTTP client configuration.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
#[cfg(feature = "reqwest")]
use reqwest_middleware::{ClientBuilder, ClientWithMiddleware};

use crate::balancer::BalancerBuilder;
use crate::client_inner::ClientInner;
use crate::error::Error;
#[cfg(feature = "reqwest")]
use crate::error::error_chain;
#[cfg(feature = "reqwest")]
use crate::http_client::middleware::HttpMiddleware;
use crate::http_client::service::{HttpService, Settings};

/// The same default as reqwest's.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(30);

/// Below the one-minute idle timeout of many servers and proxies.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(50);

/// Configures an HTTP client. Created by [`Client::http`](crate::Client::http).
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
                pool_idle_timeout: POOL_IDLE_TIMEOUT,
            },
            services: Vec::new(),
            #[cfg(feature = "reqwest")]
            follows_redirects: true,
        }
    }

    /// Sets a timeout for each request, covering all attempts and the response body.
    ///
    /// There is none by default. A timeout on a [`service`](Self::service) or an individual request
    /// overrides this one.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = Some(timeout);
        self
    }

    /// Adds headers to every request that doesn't already set them.
    pub fn default_headers(mut self, headers: HeaderMap) -> Self {
        self.settings.headers.extend(headers);
        self
    }

    /// Sends every request over HTTP/2, which all instances must support.
    ///
    /// Upgrade requests are then rejected, because they require HTTP/1.1.
    pub fn http2_prior_knowledge(mut self) -> Self {
        self.settings.uses_http2 = true;
        self
    }

    /// Sets how long data sent over HTTP/1.1 may go unacknowledged before Linux closes the
    /// connection. Defaults to 30 seconds, as in reqwest.
    ///
    /// The timeout detects dead hosts, but also expires if a server is slow to start reading a
    /// large upload. If your servers can queue uploads for longer, raise the timeout or pass
    /// `None`.
    pub fn tcp_user_timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.settings.tcp_user_timeout = timeout.into();
        self
    }

    /// Sets how long an idle HTTP/1.1 connection may be reused. Defaults to 50 seconds, and `None`
    /// removes the limit.
    ///
    /// Keep this below your servers' idle timeout, which is 5 seconds in Node.js and uvicorn.
    /// Otherwise, a request fails if it's sent just as the server closes the connection.
    pub fn pool_idle_timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.settings.pool_idle_timeout = timeout.into().unwrap_or(Duration::MAX);
        self
    }

    /// Sets whether to follow up to 10 redirects within a service. Enabled by default.
    ///
    /// When enabled, a redirect to another host is an error. The tower service never follows
    /// redirects.
    #[cfg(feature = "reqwest")]
    pub fn follow_redirects(mut self, follow: bool) -> Self {
        self.follows_redirects = follow;
        self
    }

    /// Configures one service, as in `.service(client.service("prices").idempotent(true))`.
    ///
    /// Services listed here are watched as soon as the client is built, rather than on first use.
    /// List the ones that you rarely call, so that their first request works even during a registry
    /// outage.
    pub fn service(mut self, service: BalancerBuilder) -> Self {
        self.services.push(service);
        self
    }

    /// Builds a tower service, for use with hyper or in a proxy.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if a [`service`](Self::service) is configured twice, or has an
    /// invalid name or setting.
    pub fn build_service(self) -> Result<HttpService, Error> {
        HttpService::new(self.settings, &self.services)
    }

    /// Builds a middleware for your own `reqwest-middleware` stack.
    ///
    /// # Errors
    ///
    /// See [`build_service`](Self::build_service).
    #[cfg(feature = "reqwest")]
    pub fn build_middleware(self) -> Result<HttpMiddleware, Error> {
        HttpMiddleware::new(self.settings, &self.services, self.follows_redirects)
    }

    /// Builds a default reqwest client with an [`HttpMiddleware`].
    ///
    /// This builder's settings only apply to Trimtab services, so its default headers never reach
    /// other hosts.
    ///
    /// # Errors
    ///
    /// See [`build_service`](Self::build_service) and reqwest's `ClientBuilder::build`.
    ///
    /// # Panics
    ///
    /// Panics if reqwest uses its `rustls-no-provider` feature and no crypto provider is installed.
    #[cfg(feature = "reqwest")]
    pub fn build_reqwest(self) -> Result<ClientWithMiddleware, Error> {
        let other_hosts = reqwest::Client::builder()
            .build()
            .map_err(|error| Error::invalid(error_chain(&error)))?;
        let middleware = self.build_middleware()?;
        Ok(ClientBuilder::new(other_hosts).with(middleware).build())
    }
}
