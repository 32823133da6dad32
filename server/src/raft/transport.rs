//! The connections to the other replicas: streams of Raft messages, and single requests.
//!
//! Each peer has one long stream for Raft messages. When it is full or broken, messages are dropped
//! and reported. Raft sends important messages again. Snapshots and requests use other connections
//! and another runtime, so that they do not delay heartbeats.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Notify, watch};
use tonic::transport::{Channel, Endpoint};
use trimtab_proto::internal::v1::peer_client::PeerClient;
use trimtab_proto::internal::v1::{
    ForwardKeepalivesRequest, ForwardKeepalivesResponse, IdentifyResponse,
};
use trimtab_registry::replica::ReplicaId;

mod addresses;
pub mod error;
pub mod heartbeat;
mod identify;
mod probe;
pub mod query;
mod reused_addresses;
pub mod runtime;
mod snapshot_sender;
pub mod stream;

use crate::auth::tls_settings::Dialer;
pub use addresses::ReplyTo;
use addresses::{AddressBook, AddressUpdate};
use error::PeerError;
use heartbeat::PeerTable;
use identify::identify;
pub use identify::identify_at;

/// Maximum size of a message between replicas, in bytes. Both sides set it. A batch of Raft
/// messages has at most twice [`stream::BATCH_BYTES_MAX`] and one entry. The rest is for batches of
/// keepalives.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;

/// How long it may take to connect. Replicas are near each other, and proposals wait for the
/// connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval of HTTP/2 pings, and the time for an answer. Without them the kernel notices after
/// minutes that a peer lost its power.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// HTTP/2 windows large enough for a whole message in one round trip.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Maximum number of senders that are not known as members. A replica that was away answers new
/// members before it knows them.
const NON_MEMBERS_MAX: usize = 16;

/// How long a batch of keepalives may take. Meanwhile the sender collects the next one.
const FORWARD_KEEPALIVES_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports to Raft about sent messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Report {
    /// Messages to this peer were lost.
    Unreachable(ReplicaId),
    /// The process of this peer has ended: nothing listens at its address any more. The report may
    /// be wrong or late.
    ProcessExited(ReplicaId),
    /// The transfer of a snapshot to this peer has ended.
    SnapshotFinished { peer: ReplicaId, arrived: bool },
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Member {
    /// `host:port`, as the other replicas reach it.
    #[prost(string, tag = 1)]
    pub address: String,
    /// The id of the member's data directory. Never 0.
    #[prost(fixed64, tag = 2)]
    pub disk_id: u64,
}

/// This replica, as the others know it.
#[derive(Clone, Debug)]
pub struct LocalReplica {
    pub id: ReplicaId,
    pub cluster_id: u64,
    /// The address and disk id of this replica.
    pub contact: Member,
    pub dialer: Dialer,
}

/// The other replicas of the cluster. Cheap to clone. Clones share their state.
#[derive(Clone, Debug)]
pub struct Peers {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    local: LocalReplica,
    address_book: RwLock<AddressBook>,
    /// Incremented when an address changes, so that the streams need not compare them.
    changes: AtomicU64,
    table: watch::Sender<PeerTable>,
    /// Asks for heartbeats before their time.
    refresh: Notify,
    /// Runs snapshot transfers and requests.
    runtime: Runtime,
    /// Runs the streams of Raft messages.
    raft_runtime: Runtime,
}

/// One other replica.
#[derive(Clone, Debug)]
struct Peer {
    id: ReplicaId,
    contact: Member,
    /// The client that carries only the stream of Raft messages.
    raft: PeerClient<Channel>,
    /// The client for single requests.
    requests: PeerClient<Channel>,
    channel: Channel,
    /// Whether the peer failed to answer the last heartbeat or query.
    is_unresponsive: Arc<AtomicBool>,
}

impl Peer {
    /// Whether both are clones of one value, and so use the same connections.
    fn is_same(&self, other: &Peer) -> bool {
        Arc::ptr_eq(&self.is_unresponsive, &other.is_unresponsive)
    }
}

impl Peers {
    /// Creates an empty address book. `addresses` come from the configuration. They take precedence
    /// over those in the log, which may be outdated. Must be called within a Tokio runtime. Raft
    /// messages use `raft_runtime`, and all else the current one.
    pub fn new(
        local: LocalReplica,
        addresses: BTreeMap<ReplicaId, String>,
        raft_runtime: Runtime,
    ) -> Result<Self, PeerError> {
        let runtime = Runtime::try_current().map_err(|_| PeerError::NoRuntime)?;
        for (id, address) in &addresses {
            endpoint(*id, address)?;
        }

        let address_book = AddressBook {
            configured: addresses,
            ..AddressBook::default()
        };
        Ok(Self {
            inner: Arc::new(Inner {
                local,
                address_book: RwLock::new(address_book),
                changes: AtomicU64::new(0),
                table: watch::Sender::default(),
                refresh: Notify::new(),
                runtime,
                raft_runtime,
            }),
        })
    }

    /// Replaces the members. This replica may be among them. Does not connect yet.
    pub fn set_members(&self, members: impl Iterator<Item = (ReplicaId, Member)>) {
        let mut address_book = self.write();
        let mut before = std::mem::take(&mut address_book.members);
        for (id, mut contact) in members.filter(|(id, _)| *id != self.inner.local.id) {
            // The configured address overrides the one in the log, and an address that the member
            // has announced itself overrides both.
            if let Some(configured) = address_book.configured.get(&id) {
                contact.address.clone_from(configured);
            }
            if let Some(announced) = address_book.announced.get(&id)
                && announced.disk_id == contact.disk_id
            {
                contact.clone_from(announced);
            }

            // A member with the same address and disk keeps its connections.
            let kept = before.remove(&id).filter(|peer| peer.contact == contact);
            if let Some(peer) = kept.or_else(|| self.inner.open(id, contact)) {
                address_book.members.insert(id, peer);
            }
        }

        let AddressBook {
            members,
            non_members,
            announced,
            ..
        } = &mut *address_book;
        non_members.retain(|id, _| !members.contains_key(id));
        announced.retain(|id, _| members.contains_key(id));
        self.inner.changes.fetch_add(1, Ordering::Release);
    }

    /// Records the address that a replica has announced. It is a member that has moved, or a
    /// replica that is not known yet.
    pub fn learn_address(&self, id: ReplicaId, contact: Member, reply_to: ReplyTo) {
        let is_local =
            id == self.inner.local.id || contact.disk_id == self.inner.local.contact.disk_id;
        let update =
            |address_book: &AddressBook| address_book.classify_update(id, &contact, reply_to);
        // Most calls change nothing, so the read lock is tried first. The address book may change
        // before the write lock is taken, so the update is computed again below.
        if is_local
            || contact.address.is_empty()
            || update(&self.read()) == AddressUpdate::Unchanged
        {
            return;
        }

        let mut address_book = self.write();
        match update(&address_book) {
            AddressUpdate::Unchanged => return,
            AddressUpdate::Returned => {
                address_book.non_members.remove(&id);
            }
            AddressUpdate::Moved => {
                let Some(peer) = self.inner.open(id, contact.clone()) else {
                    return;
                };
                tracing::info!(peer = id.0, address = contact.address, "a member is here");
                address_book.non_members.remove(&id);
                address_book.announced.insert(id, contact);
                address_book.members.insert(id, peer);
            }
            AddressUpdate::NonMember => {
                let Some(peer) = self.inner.open(id, contact.clone()) else {
                    return;
                };
                tracing::info!(peer = id.0, address = contact.address, "a replica is here");
                if address_book.non_members.len() >= NON_MEMBERS_MAX {
                    address_book.non_members.pop_first();
                }
                address_book.non_members.insert(id, peer);
            }
        }

        self.inner.changes.fetch_add(1, Ordering::Release);
    }

    pub fn ids(&self) -> Vec<ReplicaId> {
        self.read().members.keys().copied().collect()
    }

    /// Whether the configuration has an address of this replica.
    pub fn is_configured(&self, id: ReplicaId) -> bool {
        self.read().configured.contains_key(&id)
    }

    /// The address of a replica in the configuration.
    pub fn configured_address(&self, id: ReplicaId) -> Option<String> {
        self.read().configured.get(&id).cloned()
    }

    pub fn address(&self, id: ReplicaId) -> Option<String> {
        self.read()
            .members
            .get(&id)
            .map(|peer| peer.contact.address.clone())
    }

    /// The connection to another member, for its other services.
    pub fn channel(&self, id: ReplicaId) -> Result<Channel, PeerError> {
        Ok(self.peer(id)?.channel)
    }

    /// The runtime of the Raft messages.
    pub fn raft_runtime(&self) -> &Runtime {
        &self.inner.raft_runtime
    }

    /// This replica, as the others know it.
    pub fn local(&self) -> &LocalReplica {
        &self.inner.local
    }

    /// Streams to the other replicas, opened when there is a message. `report` is called from
    /// several tasks and must not block. It returns whether the report was accepted, or never will
    /// be. The end of a snapshot is reported until it is accepted.
    pub fn open_streams(
        &self,
        report: impl Fn(Report) -> bool + Send + Sync + 'static,
    ) -> stream::PeerStreams {
        stream::PeerStreams::new(self.clone(), Arc::new(report))
    }

    /// Forwards keepalives to the leader. The cluster id is filled in.
    pub async fn forward_keepalives(
        &self,
        id: ReplicaId,
        request: ForwardKeepalivesRequest,
    ) -> Result<ForwardKeepalivesResponse, PeerError> {
        let peer = self.peer(id)?;
        let request = ForwardKeepalivesRequest {
            cluster_id: self.inner.local.cluster_id,
            ..request
        };
        let mut client = peer.requests.clone();
        let call = client.forward_keepalives(request);
        error::with_timeout(
            FORWARD_KEEPALIVES_TIMEOUT,
            peer.id,
            &peer.contact.address,
            call,
        )
        .await
    }

    /// Asks another member for its identity, and what it knows of this replica.
    pub async fn identify(&self, id: ReplicaId) -> Result<IdentifyResponse, PeerError> {
        let peer = self.peer(id)?;
        let local = &self.inner.local;
        identify(
            peer.requests,
            id,
            &peer.contact.address,
            local.id,
            local.contact.disk_id,
        )
        .await
    }

    fn peer(&self, id: ReplicaId) -> Result<Peer, PeerError> {
        self.read()
            .members
            .get(&id)
            .cloned()
            .ok_or(PeerError::Unknown { id })
    }

    /// The peer with this id that sent the last message, or else the member.
    fn recipient(&self, id: ReplicaId) -> Option<Peer> {
        let address_book = self.read();
        let peer = address_book
            .non_members
            .get(&id)
            .or_else(|| address_book.members.get(&id));
        peer.cloned()
    }

    fn changes(&self) -> u64 {
        self.inner.changes.load(Ordering::Acquire)
    }

    fn read(&self) -> RwLockReadGuard<'_, AddressBook> {
        self.inner.address_book.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, AddressBook> {
        self.inner.address_book.write()
    }
}

impl Inner {
    /// `None`, with a log line, if the address is invalid.
    fn open(&self, id: ReplicaId, contact: Member) -> Option<Peer> {
        let endpoint = match endpoint(id, &contact.address) {
            Ok(endpoint) => endpoint,
            Err(error) => {
                tracing::warn!(%error, "this replica cannot be reached");
                return None;
            }
        };

        let channel_on = |runtime: &Runtime| {
            let _guard = runtime.enter();
            self.local.dialer.channel(&endpoint, id)
        };
        let channel = channel_on(&self.runtime);
        Some(Peer {
            id,
            contact,
            raft: client(channel_on(&self.raft_runtime)),
            requests: client(channel.clone()),
            channel,
            is_unresponsive: Arc::default(),
        })
    }
}

fn endpoint(id: ReplicaId, address: &str) -> Result<Endpoint, PeerError> {
    Ok(endpoint_without_pings(id, address)?
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true))
}

fn endpoint_without_pings(id: ReplicaId, address: &str) -> Result<Endpoint, PeerError> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|error| PeerError::Address {
            id,
            address: address.to_owned(),
            reason: error.to_string(),
        })?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .tcp_nodelay(true))
}

fn client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests;
