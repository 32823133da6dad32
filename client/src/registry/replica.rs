//! A configured registry endpoint and its current connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use http::uri::Authority;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tonic::transport::Endpoint;

use crate::connect_timeout::ConnectTimeout;
use crate::registry::connector::Connector;
use crate::registry::replica_channel::{ReplicaChannel, replica_channel};
use crate::tls::Credentials;
use crate::user_agent::AGENT;

/// Maximum concurrent requests per replica. A much larger burst could make the replica close the
/// connection.
const REQUESTS_MAX: usize = 512;

/// HTTP/2 ping settings, which together detect an unresponsive replica within 4 seconds.
///
/// The registry waits 8 seconds for a failed replica's callers to reconnect
/// (`CLIENT_RECONNECT_WINDOW` in the server). After detecting the failure, a caller therefore has 4
/// seconds to find another replica.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A registry endpoint. If it's a load balancer or DNS name, each connection may reach a different
/// replica.
#[derive(Debug)]
pub(super) struct Replica {
    settings: Endpoint,
    connector: Arc<Connector>,
    current: Mutex<CurrentChannel>,
}

/// The channel for new requests.
#[derive(Debug, Clone)]
pub(super) struct CurrentChannel {
    /// Increases with each new channel.
    pub(super) generation: usize,
    pub(super) channel: ReplicaChannel,
}

/// Why an endpoint is invalid. Each message completes a sentence that starts with the endpoint.
#[derive(Debug, thiserror::Error)]
pub(super) enum EndpointError {
    #[error("has an unsupported scheme")]
    Scheme,
    #[error("is not host:port")]
    Authority(#[source] http::uri::InvalidUri),
    #[error("has no port")]
    MissingPort,
    #[error("is not host:port")]
    Uri(#[source] tonic::transport::Error),
    #[error("cannot be given a user agent")]
    UserAgent(#[source] tonic::transport::Error),
}

impl Replica {
    /// Parses `host:port` or `http://host:port`.
    pub(super) fn parse(
        endpoint: &str,
        timeout: &Arc<ConnectTimeout>,
    ) -> Result<Self, EndpointError> {
        let without_scheme = endpoint.strip_prefix("http://").unwrap_or(endpoint);
        let authority = without_scheme.strip_suffix('/').unwrap_or(without_scheme);
        if authority.contains("://") {
            return Err(EndpointError::Scheme);
        }
        let authority: Authority = authority.parse().map_err(EndpointError::Authority)?;
        if authority.port_u16().is_none() {
            return Err(EndpointError::MissingPort);
        }

        let settings = Endpoint::from_shared(format!("http://{authority}"))
            .map_err(EndpointError::Uri)?
            .user_agent(AGENT)
            .map_err(EndpointError::UserAgent)?
            .concurrency_limit(REQUESTS_MAX)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        let connector = Connector::new(authority, None, Arc::clone(timeout));
        Ok(Self::new(settings, connector))
    }

    /// Returns an unconnected copy of this endpoint, which uses TLS if `credentials` is set.
    pub(super) fn with_credentials(
        &self,
        credentials: Option<&Credentials>,
        timeout: &Arc<ConnectTimeout>,
    ) -> Self {
        let authority = self.connector.authority.clone();
        let connector = Connector::new(authority, credentials.cloned(), Arc::clone(timeout));
        Self::new(self.settings.clone(), connector)
    }

    fn new(settings: Endpoint, connector: Connector) -> Self {
        let connector = Arc::new(connector);
        // The generation selects which address is tried first, so randomize it to spread clients
        // across a hostname's addresses.
        let generation = usize::from(rand::random::<u16>());
        let channel = lazy_channel(&settings, &connector, generation);
        Self {
            current: Mutex::new(CurrentChannel {
                generation,
                channel,
            }),
            settings,
            connector,
        }
    }

    /// Returns the endpoint as `host:port`.
    pub(super) fn endpoint(&self) -> &str {
        self.connector.authority.as_str()
    }

    /// Returns `true` if the endpoint is `localhost` or a loopback address.
    pub(super) fn is_loopback(&self) -> bool {
        let authority = &self.connector.authority;
        match authority.as_str().parse::<SocketAddr>() {
            Ok(address) => address.ip().is_loopback(),
            Err(_) => authority.host().eq_ignore_ascii_case("localhost"),
        }
    }

    /// Returns the current generation and its channel.
    pub(super) fn channel(&self) -> CurrentChannel {
        self.current.lock().clone()
    }

    /// Replaces the channel so that the next request opens a new connection.
    ///
    /// Returns `false` if `generation` was already replaced. The old connection closes once its
    /// requests complete.
    pub(super) fn replace_channel(&self, generation: usize) -> bool {
        let mut current = self.current.lock();
        let is_current = current.generation == generation;
        if is_current {
            let next = generation.wrapping_add(1);
            *current = CurrentChannel {
                generation: next,
                channel: lazy_channel(&self.settings, &self.connector, next),
            };
        }
        is_current
    }
}

/// Creates a channel that connects on first use.
fn lazy_channel(
    settings: &Endpoint,
    connector: &Arc<Connector>,
    generation: usize,
) -> ReplicaChannel {
    let connector = Arc::clone(connector);
    let connect = tower::service_fn(move |_: Uri| {
        let connector = Arc::clone(&connector);
        async move { connector.connect(generation).await.map(TokioIo::new) }
    });
    replica_channel(settings.connect_with_connector_lazy(connect))
}
