//! The open connections of all listeners, to list their clients and to close them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use trimtab_tls::credentials;

use crate::auth::access::Subject;
use crate::auth::client_connection::{ClientConnection, REPLICA};

/// How long requests in progress may take after the client had to leave the connection, in seconds.
/// A replica needs it to send a snapshot.
const DRAIN_TIMEOUT_SECS: u64 = 60;

/// How long clients without TLS are listed after they disconnected, in seconds. Some scripts run
/// once a day.
const PAST_RETENTION_SECS: u64 = 86_400;

/// Maximum number of disconnected clients that are listed. Beyond it, the oldest is forgotten.
const PAST_CLIENTS_MAX: usize = 1_000;

/// The address of a client, and what used its connection.
pub type PastClient = (IpAddr, Vec<String>);

/// Clones share the connections.
#[derive(Clone, Debug, Default)]
pub struct OpenConnections {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    next_id: AtomicU64,
    open: Mutex<HashMap<u64, OpenConnection>>,
    /// Clients without TLS that have disconnected, and when, in seconds since 1970.
    past: Mutex<HashMap<PastClient, u64>>,
}

#[derive(Debug)]
struct OpenConnection {
    client: Arc<ClientConnection>,
    /// Dropping it closes the connection.
    _close: oneshot::Sender<()>,
}

/// Removes the connection from the list when it is dropped.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) client: Arc<ClientConnection>,
    id: u64,
    connections: OpenConnections,
    closed: oneshot::Receiver<()>,
}

impl OpenConnections {
    pub(crate) fn add(&self, client: ClientConnection) -> Entry {
        let client = Arc::new(client);
        let id = self.inner.next_id.fetch_add(1, Ordering::Relaxed);
        let (close, closed) = oneshot::channel();
        let open = OpenConnection {
            client: Arc::clone(&client),
            _close: close,
        };
        self.lock().insert(id, open);
        Entry {
            client,
            id,
            connections: self.clone(),
            closed,
        }
    }

    pub fn count(&self) -> usize {
        self.lock().len()
    }

    pub fn clients(&self) -> Vec<Arc<ClientConnection>> {
        self.lock()
            .values()
            .map(|connection| Arc::clone(&connection.client))
            .collect()
    }

    /// Clients that were connected without TLS within the last day, and when they disconnected, in
    /// seconds since 1970.
    pub fn past_clients(&self) -> HashMap<PastClient, u64> {
        self.past().clone()
    }

    fn disconnected(&self, client: &ClientConnection) {
        let uses = client.uses();
        // The list shows which clients must still move to TLS. Replicas are left out, because they
        // move when they restart.
        let is_listed = uses.iter().any(|purpose| purpose != REPLICA);
        if client.subject != Subject::Plaintext || !is_listed {
            return;
        }

        let now = credentials::now();
        let mut past = self.past();
        past.insert((client.address.ip(), uses), now);
        if past.len() > PAST_CLIENTS_MAX {
            let oldest = past.iter().min_by_key(|(_, at)| **at);
            if let Some(oldest) = oldest.map(|(client, _)| client.clone()) {
                past.remove(&oldest);
            }
        }
    }

    /// Closes the connections for which `matches` returns true.
    pub fn close(&self, matches: impl Fn(&ClientConnection) -> bool) {
        self.lock()
            .retain(|_, connection| !matches(&connection.client));
    }

    /// Makes clients leave the connections whose time is over. Closes those that are still open a
    /// minute later.
    pub fn close_expired(&self, now: u64) {
        self.past()
            .retain(|_, at| now.saturating_sub(*at) < PAST_RETENTION_SECS);

        self.lock().retain(|_, connection| {
            let Some(overdue) = now.checked_sub(connection.client.expires_at()) else {
                return true;
            };
            connection.client.shutdown.cancel();
            overdue < DRAIN_TIMEOUT_SECS
        });
    }

    fn past(&self) -> MutexGuard<'_, HashMap<PastClient, u64>> {
        self.inner.past.lock()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, OpenConnection>> {
        self.inner.open.lock()
    }
}

impl Entry {
    /// Returns when the connection must be closed because of its certificate. Call it once.
    pub(crate) async fn closed(&mut self) {
        // Nothing is ever sent. The list closes a connection by dropping the sender, so the error
        // is the signal.
        let _ = (&mut self.closed).await;
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let open = self.connections.lock().remove(&self.id);
        if let Some(open) = open {
            self.connections.disconnected(&open.client);
        }
    }
}
