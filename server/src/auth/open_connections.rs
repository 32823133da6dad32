//! Tracks open connections across all listeners so that they can be listed and closed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use trimtab_tls::{Certificate, Identity, Role, credentials};

use crate::auth::access::Subject;
use crate::auth::client_connection::{ClientConnection, REPLICA};

/// Grace period for in-flight requests after a client is told to reconnect, long enough for a
/// replica to finish sending a snapshot.
const DRAIN_TIMEOUT_SECS: u64 = 60;

/// How long plaintext clients stay listed after disconnecting. A full day catches daily scripts.
const PAST_RETENTION_SECS: u64 = 86_400;

/// Maximum number of disconnected clients to remember. The oldest is evicted first.
const PAST_CLIENTS_MAX: usize = 1_000;

/// A plaintext client that has disconnected.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct PastClient {
    /// The host that the client connected from.
    pub address: IpAddr,
    /// See [`ClientConnection::uses`].
    pub uses: Vec<String>,
    /// The client library and version.
    pub user_agent: String,
}

/// A cloneable handle to the set of open connections.
#[derive(Clone, Debug, Default)]
pub struct OpenConnections {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    next_id: AtomicU64,
    open: Mutex<HashMap<u64, OpenConnection>>,
    /// When each past plaintext client disconnected, in Unix seconds.
    disconnect_times: Mutex<HashMap<PastClient, u64>>,
    /// See [`OpenConnections::take_command_certificates`].
    command_certificates: Mutex<HashMap<Identity, Certificate>>,
}

#[derive(Debug)]
struct OpenConnection {
    client: Arc<ClientConnection>,
    /// Closes the connection when dropped.
    _close_tx: oneshot::Sender<()>,
}

/// A guard that unregisters its connection when dropped.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) client: Arc<ClientConnection>,
    id: u64,
    connections: OpenConnections,
    closed: oneshot::Receiver<()>,
}

impl OpenConnections {
    pub(crate) fn add(&self, client: ClientConnection) -> Entry {
        self.record_certificate(&client);

        let client = Arc::new(client);
        let id = self.inner.next_id.fetch_add(1, Ordering::Relaxed);
        let (close, closed) = oneshot::channel();
        let open = OpenConnection {
            client: Arc::clone(&client),
            _close_tx: close,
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

    /// Returns the plaintext clients that disconnected within the last day, with their disconnect
    /// times in Unix seconds.
    pub fn past_clients(&self) -> HashMap<PastClient, u64> {
        self.disconnect_times().clone()
    }

    /// Takes the latest certificate of each operator, deployer and backup job that has connected
    /// since the last call. Unlike other clients, these only connect to run a command.
    pub(crate) fn take_command_certificates(&self) -> Vec<Certificate> {
        let certificates = std::mem::take(&mut *self.inner.command_certificates.lock());
        certificates.into_values().collect()
    }

    fn record_certificate(&self, client: &ClientConnection) {
        let (
            Subject::Role(Role::Operator(_) | Role::Deployer(_) | Role::Backup(_)),
            Some(certificate),
        ) = (&client.subject, &client.certificate)
        else {
            return;
        };

        let mut certificates = self.inner.command_certificates.lock();
        let seen = certificates.get(&certificate.identity);
        if seen.is_none_or(|seen| seen.issued_at < certificate.issued_at) {
            certificates.insert(certificate.identity.clone(), certificate.clone());
        }
    }

    fn record_disconnect(&self, client: &ClientConnection) {
        let uses = client.uses();
        // The list shows which clients still need to migrate to TLS. Replicas are excluded because
        // they migrate when they restart.
        let is_listed = uses.iter().any(|purpose| purpose != REPLICA);
        if client.subject != Subject::Plaintext || !is_listed {
            return;
        }

        let now = credentials::now();
        let past_client = PastClient {
            address: client.address.ip(),
            uses,
            user_agent: client.user_agent().to_owned(),
        };
        let mut disconnect_times = self.disconnect_times();
        disconnect_times.insert(past_client, now);

        if disconnect_times.len() > PAST_CLIENTS_MAX {
            let oldest = disconnect_times.iter().min_by_key(|(_, at)| **at);
            if let Some(oldest) = oldest.map(|(client, _)| client.clone()) {
                disconnect_times.remove(&oldest);
            }
        }
    }

    /// Closes the connections for which `matches` returns true.
    pub fn close(&self, matches: impl Fn(&ClientConnection) -> bool) {
        self.lock()
            .retain(|_, connection| !matches(&connection.client));
    }

    /// Starts a graceful shutdown of connections that are past their deadline, and closes any that
    /// are still open a minute later. `now` is in Unix seconds.
    pub fn close_expired(&self, now: u64) {
        self.disconnect_times()
            .retain(|_, at| now.saturating_sub(*at) < PAST_RETENTION_SECS);

        self.lock().retain(|_, connection| {
            let Some(overdue) = now.checked_sub(connection.client.expires_at()) else {
                return true;
            };
            connection.client.shutdown.cancel();
            overdue < DRAIN_TIMEOUT_SECS
        });
    }

    fn disconnect_times(&self) -> MutexGuard<'_, HashMap<PastClient, u64>> {
        self.inner.disconnect_times.lock()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, OpenConnection>> {
        self.inner.open.lock()
    }
}

impl Entry {
    /// Waits until the connection must be closed because of its certificate. Must only be called
    /// once.
    pub(crate) async fn closed(&mut self) {
        // Nothing is ever sent on this channel. Dropping the sender is the signal to close.
        let _ = (&mut self.closed).await;
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let open = self.connections.lock().remove(&self.id);
        if let Some(open) = open {
            self.connections.record_disconnect(&open.client);
        }
    }
}
