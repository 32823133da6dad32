//! The open connections of all listeners, to list their clients and to close them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use trimtab_tls::{Identity, credentials};

use crate::admission::client_memory::ClientMemory;
use crate::admission::identity_limits::LimitsByIdentity;
use crate::auth::access::Subject;
use crate::auth::client_connection::{ClientConnection, REPLICA};

/// How long requests in progress may take after the client had to leave the connection, in seconds.
/// A replica needs it to send a snapshot.
const REQUESTS_END_WITHIN: u64 = 60;

/// How long clients without TLS are listed after they disconnected, in seconds. Some scripts run
/// once a day.
const PAST_FOR: u64 = 86_400;

const PAST_MAX: usize = 1_000;

/// How long an identity gets no new connection after it used too much memory. The allocator returns
/// the memory to the system in this time.
const REFUSED_FOR: Duration = Duration::from_secs(5);

/// The address of a client, and what used its connection.
pub type PastClient = (IpAddr, Vec<String>);

/// Clones share the connections.
#[derive(Clone, Debug, Default)]
pub struct OpenConnections {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    next: AtomicU64,
    open: Mutex<HashMap<u64, Open>>,
    /// Memory of all clients in bytes, without unread responses.
    memory: Arc<AtomicUsize>,
    limits: LimitsByIdentity,
    /// Identities that lost connections for lack of memory, and when.
    refused: Mutex<HashMap<Option<Identity>, Instant>>,
    /// Clients without TLS that have disconnected, and when, in seconds since 1970.
    past: Mutex<HashMap<PastClient, u64>>,
}

#[derive(Debug)]
struct Open {
    client: Arc<ClientConnection>,
    /// Dropping it closes the connection.
    _close: oneshot::Sender<()>,
}

/// Removes the connection from the list when it is dropped.
#[derive(Debug)]
pub struct Entry {
    number: u64,
    connections: OpenConnections,
}

impl OpenConnections {
    /// Adds a connection. It must be closed when the receiver returns.
    pub(crate) fn add(
        &self,
        mut client: ClientConnection,
    ) -> (Arc<ClientConnection>, Entry, oneshot::Receiver<()>) {
        client.memory = ClientMemory::new(Arc::clone(&self.inner.memory));
        if client.subject != Subject::PlainText && !client.is_replica() {
            client.limits = Some(self.inner.limits.of(client.identity()));
        }
        let client = Arc::new(client);
        let number = self.inner.next.fetch_add(1, Ordering::Relaxed);
        let (close, closed) = oneshot::channel();
        let open = Open {
            client: Arc::clone(&client),
            _close: close,
        };
        self.lock().insert(number, open);
        let connections = self.clone();
        let entry = Entry {
            number,
            connections,
        };
        (client, entry, closed)
    }

    /// Memory of all clients in bytes, without unread responses.
    pub(crate) fn memory(&self) -> usize {
        self.inner.memory.load(Ordering::Relaxed)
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
        // The replicas themselves move with their restart.
        let is_listed = uses.iter().any(|purpose| purpose != REPLICA);
        if client.subject != Subject::PlainText || !is_listed {
            return;
        }
        let now = credentials::now();
        let mut past = self.past();
        past.insert((client.address.ip(), uses), now);
        if past.len() > PAST_MAX {
            let oldest = past.iter().min_by_key(|(_, at)| **at);
            if let Some(oldest) = oldest.map(|(client, _)| client.clone()) {
                past.remove(&oldest);
            }
        }
    }

    /// Whether the new connection of this client may stay, if more than `max` are too many. Then
    /// the identity with most connections loses its oldest one, or the new one. Operators and
    /// replicas lose none.
    pub(crate) fn admit(&self, new: &ClientConnection, max: usize) -> bool {
        let mut open = self.lock();
        if open.len() <= max || new.has_priority() {
            return true;
        }
        // The number of connections of each identity, and the oldest one.
        let mut found: HashMap<Option<&Identity>, (usize, u64)> = HashMap::new();
        for (number, connection) in open
            .iter()
            .filter(|(_, connection)| !connection.client.has_priority())
        {
            let (count, oldest) = found
                .entry(connection.client.identity())
                .or_insert((0, *number));
            (*count, *oldest) = (*count + 1, *number.min(oldest));
        }
        let rank = |identity, count| (count, identity == new.identity());
        let most = (found.into_iter()).max_by_key(|(identity, (count, _))| rank(*identity, *count));
        match most {
            Some((identity, (_, oldest))) if identity != new.identity() => {
                open.remove(&oldest);
                true
            }
            _ => false,
        }
    }

    /// Closes the connections that use most memory, until they had this many bytes. Begins with
    /// those of the client that has most. A client is an identity, or a host. Returns their
    /// clients.
    pub(crate) fn close_largest(&self, bytes: usize) -> Vec<Arc<ClientConnection>> {
        let mut open = self.lock();
        // The memory of each client, and its connections.
        let mut clients: HashMap<String, (usize, Vec<(usize, u64)>)> = HashMap::new();
        for (number, connection) in open.iter() {
            let used = connection.client.memory.bytes();
            if used > 0 {
                let client = match connection.client.identity() {
                    Some(identity) => identity.to_string(),
                    None => connection.client.address.ip().to_string(),
                };
                let (sum, connections) = clients.entry(client).or_default();
                *sum += used;
                connections.push((used, *number));
            }
        }
        let mut clients: Vec<_> = clients.into_values().collect();
        clients.sort_unstable_by(|one, other| other.cmp(one));
        let connections = clients.into_iter().flat_map(|(_, mut connections)| {
            connections.sort_unstable_by(|one, other| other.cmp(one));
            connections
        });
        remove_first(&mut open, connections, bytes)
    }

    /// Closes connections of the identity that uses most memory by estimate, if that is at least
    /// `min` bytes. Returns their clients. Replicas and clients without TLS lose none.
    ///
    /// It begins with the largest, and stops after `max` bytes. The identity is then refused for
    /// [`REFUSED_FOR`]. If it is chosen again in that time, it loses all connections.
    pub(crate) fn shed_largest_identity(
        &self,
        min: usize,
        max: usize,
    ) -> Vec<Arc<ClientConnection>> {
        let mut open = self.lock();
        let mut identities: HashMap<Option<&Identity>, Vec<(usize, u64)>> = HashMap::new();
        for (number, connection) in open
            .iter()
            .filter(|(_, connection)| connection.client.limits.is_some())
        {
            let connections = identities.entry(connection.client.identity()).or_default();
            connections.push((connection.client.memory.estimate(), *number));
        }
        let mut refused = self.refused();
        let sum = |connections: &[(usize, u64)]| {
            connections
                .iter()
                .map(|connection| connection.0)
                .sum::<usize>()
        };
        identities.retain(|identity, connections| {
            // The streams of closed connections still take memory for a moment. Small identities
            // are not its cause.
            let is_spared = !refused.is_empty() && !refused.contains_key(&identity.cloned());
            sum(connections) >= if is_spared { max } else { min }
        });
        let Some((identity, mut connections)) = identities
            .into_iter()
            .max_by_key(|(_, connections)| sum(connections))
        else {
            return Vec::new();
        };
        connections.sort_unstable_by(|one, other| other.cmp(one));
        let before = refused.insert(identity.cloned(), Instant::now());
        remove_first(&mut open, connections, before.map_or(max, |_| usize::MAX))
    }

    /// Whether the identity of this client has just used too much memory. Operators and replicas
    /// are never refused.
    pub(crate) fn is_refused(&self, new: &ClientConnection) -> bool {
        !new.has_priority() && self.refused().contains_key(&new.identity().cloned())
    }

    fn refused(&self) -> MutexGuard<'_, HashMap<Option<Identity>, Instant>> {
        let mut refused = self.inner.refused.lock();
        refused.retain(|_, since| since.elapsed() < REFUSED_FOR);
        refused
    }

    /// Closes the connections for which `matches` returns true.
    pub fn close(&self, matches: impl Fn(&ClientConnection) -> bool) {
        self.lock()
            .retain(|_, connection| !matches(&connection.client));
    }

    /// Makes clients leave the connections whose time is over. Closes those that are still open a
    /// minute later.
    pub fn end_old(&self, now: u64) {
        self.past()
            .retain(|_, at| now.saturating_sub(*at) < PAST_FOR);
        self.lock().retain(
            |_, connection| match now.checked_sub(connection.client.ends_at()) {
                None => true,
                Some(passed) => {
                    connection.client.leaving.cancel();
                    passed < REQUESTS_END_WITHIN
                }
            },
        );
    }

    fn past(&self) -> MutexGuard<'_, HashMap<PastClient, u64>> {
        self.inner.past.lock()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Open>> {
        self.inner.open.lock()
    }
}

/// Closes the first of `connections`, until they had this many bytes. Each is given by its memory
/// and number.
fn remove_first(
    open: &mut HashMap<u64, Open>,
    connections: impl IntoIterator<Item = (usize, u64)>,
    bytes: usize,
) -> Vec<Arc<ClientConnection>> {
    let (mut freed, mut closed) = (0, Vec::new());
    for (used, number) in connections {
        if freed >= bytes {
            break;
        }
        freed += used;
        closed.extend(open.remove(&number).map(|connection| connection.client));
    }
    closed
}

impl Drop for Entry {
    fn drop(&mut self) {
        let open = self.connections.lock().remove(&self.number);
        if let Some(open) = open {
            self.connections.disconnected(&open.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;
    use trimtab_tls::{Certificate, Role};

    use super::*;

    fn client(subject: Subject, identity: &str) -> ClientConnection {
        let address = ([127, 0, 0, 1], 1).into();
        let mut client = ClientConnection::plain_text(address);
        client.subject = subject;
        client.certificate = Some(Certificate {
            identity: identity.into(),
            not_before: 0,
            not_after: u64::MAX,
        });
        client
    }

    #[test]
    fn identity_with_most_connections_loses_its_oldest_to_others() {
        let reader = |name| client(Subject::Role(Role::Reader(None)), name);
        let operator = || client(Subject::Role(Role::Operator("ann".into())), "ann");
        let connections = OpenConnections::default();
        let mut open = Vec::new();
        let mut connect = |client: ClientConnection, max| {
            let (client, entry, closed) = connections.add(client);
            open.push((entry, closed));
            let is_admitted = connections.admit(&client, max);
            if !is_admitted {
                open.pop();
            }
            let is_open = |(_, closed): &mut (Entry, oneshot::Receiver<()>)| {
                closed.try_recv() == Err(TryRecvError::Empty)
            };
            let are_open: Vec<bool> = open.iter_mut().map(is_open).collect();
            (is_admitted, are_open)
        };
        for client in [operator(), operator(), operator(), reader("a"), reader("a")] {
            assert!(connect(client, 5).0);
        }
        assert!(!connect(reader("a"), 5).0);
        let (is_admitted, are_open) = connect(reader("b"), 5);
        assert!(is_admitted);
        assert_eq!(are_open, [true, true, true, false, true, true]);
        assert!(
            !connect(reader("b"), 5).0,
            "it would have more than the other"
        );
        let (is_admitted, are_open) = connect(operator(), 5);
        assert!(is_admitted);
        assert_eq!(are_open, [true, true, true, false, true, true, true]);
    }
}
