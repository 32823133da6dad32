//! The settings and limits that all connections to a service share.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};

use crate::endpoint::error::ConnectError;
use crate::endpoint::http2::Http2Settings;
use crate::endpoint::open_connections::{CONNECTIONS_SOFT_LIMIT, DrainingEndpoints};
use crate::endpoint::stream_queue::StreamQueue;
use crate::tls::InstanceTls;

/// The maximum number of concurrent connection attempts.
const CONCURRENT_CONNECTS_MAX: usize = 256;

/// The maximum number of concurrent DNS lookups. Each lookup occupies a thread in Tokio's blocking
/// pool, and some threads must stay free for connecting to the registry.
const LOOKUPS_MAX: usize = 32;

/// How requests reach an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Protocol {
    /// Connections are opened in advance.
    Http2(Http2Settings),
    /// Connections are opened on demand. An endpoint counts as connected once a probe succeeds, and
    /// stays that way until a request fails to connect.
    Http1 {
        tcp_user_timeout: Option<Duration>,
        idle_timeout: Duration,
    },
    /// The application has its own connections, and this crate only probes the endpoint.
    Tcp,
}

#[derive(Debug)]
pub(crate) struct ConnectionContext {
    pub(crate) protocol: Protocol,
    pub(crate) tls: InstanceTls,
    /// The client's runtime. Connections are shared, so their sockets and tasks mustn't depend on
    /// the runtime of whichever request happened to open them.
    pub(crate) runtime: Handle,
    /// Notified when a subchannel changes state.
    pub(crate) changed: Notify,
    pub(crate) stream_queue: Arc<StreamQueue>,
    /// Notified when an endpoint reaches its limit of consecutive failures.
    pub(crate) outlier_check: Notify,
    /// The last connection failure, for error messages.
    pub(crate) last_error: Mutex<Option<ConnectFailure>>,
    pub(crate) connect_permits: Semaphore,
    pub(crate) lookup_permits: Arc<Semaphore>,
    pub(crate) draining: DrainingEndpoints,
}

#[derive(Debug)]
pub(crate) struct ConnectFailure {
    pub(crate) address: Arc<str>,
    pub(crate) error: ConnectError,
}

impl ConnectionContext {
    pub(crate) fn new(protocol: Protocol, tls: InstanceTls, runtime: Handle) -> Self {
        Self {
            protocol,
            tls,
            runtime,
            changed: Notify::new(),
            stream_queue: Arc::default(),
            outlier_check: Notify::new(),
            last_error: Mutex::new(None),
            connect_permits: Semaphore::new(CONCURRENT_CONNECTS_MAX),
            lookup_permits: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            draining: DrainingEndpoints::new(*CONNECTIONS_SOFT_LIMIT),
        }
    }
}
