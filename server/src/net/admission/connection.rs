//! Per-replica, per-connection and per-request state for the admission layers.

use std::sync::{Arc, OnceLock};

use http::Request;
use tokio::sync::watch;

use crate::auth::access::Subject;
use crate::auth::client_connection::ClientConnection;
use crate::callers::connected::{ConnectedCallers, Protocol};
use crate::net::admission::limits::subscriptions_max;
use crate::net::admission::methods::{Method, Methods};
use crate::net::admission::pressure_level::MemoryPressure;
use crate::net::admission::quota::{Quota, Quotas};
use crate::net::admission::rejection::RejectionMetrics;
use crate::net::admission::request_metrics::RequestMetrics;
use crate::net::admission::unsent::UnsentBytes;

/// Admission state shared by all of a replica's ports.
#[derive(Debug)]
pub(crate) struct Admission {
    pub(crate) pressure: watch::Sender<MemoryPressure>,
    /// The process's memory limit, in bytes.
    pub(super) memory_limit: Option<usize>,
    pub(super) methods: Methods,
    pub(crate) rejections: RejectionMetrics,
    pub(crate) requests: RequestMetrics,
    quotas: Quotas,
    callers: Arc<ConnectedCallers>,
}

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) admission: Arc<Admission>,
    pub(crate) client: Arc<ClientConnection>,
    /// The client's quota, or `None` if it isn't a tenant.
    pub(crate) quota: Option<Arc<Quota>>,
    pub(crate) unsent: UnsentBytes,
    /// Set when the first caller on the connection is admitted.
    pub(super) subscribed: OnceLock<Protocol>,
}

/// A request whose method has been identified.
pub(super) struct ClassifiedRequest<B> {
    pub(super) connection: Arc<Connection>,
    pub(super) method: &'static Method,
    pub(super) request: Request<B>,
}

impl Admission {
    /// Creates the admission state. `memory_limit` is in bytes.
    pub(crate) fn new(
        memory_limit: Option<usize>,
        callers: Arc<ConnectedCallers>,
        methods: Methods,
    ) -> Admission {
        Admission {
            pressure: watch::Sender::new(MemoryPressure::Normal),
            memory_limit,
            methods,
            rejections: RejectionMetrics::default(),
            requests: RequestMetrics::default(),
            quotas: Quotas::new(subscriptions_max(memory_limit)),
            callers,
        }
    }

    pub(crate) fn is_under_pressure(&self) -> bool {
        *self.pressure.borrow() >= MemoryPressure::High
    }

    pub(crate) fn connect(self: &Arc<Self>, client: Arc<ClientConnection>) -> Arc<Connection> {
        Arc::new(Connection {
            admission: Arc::clone(self),
            quota: self.quotas.for_client(&client),
            client,
            unsent: UnsentBytes::default(),
            subscribed: OnceLock::new(),
        })
    }
}

impl Connection {
    /// Records that this connection's callers, if any, were dropped to shed load. Call this when
    /// closing the connection to free resources.
    pub(crate) fn record_lost_callers(&self) {
        if let Some(protocol) = self.subscribed.get() {
            self.record_shed(*protocol);
        }
    }

    /// Records that a caller was rejected or disconnected to shed load. The caller is still using
    /// its old routes, so `--wait` must not report success.
    pub(super) fn record_shed(&self, protocol: Protocol) {
        // Ignore anonymous clients. If they counted, anyone who can reach the port could make every
        // `--wait` fail.
        if self.client.subject != Subject::Anonymous {
            self.admission.callers.record_shed(protocol);
        }
    }
}
