//! Peer connections for Raft messages and unary RPCs.
//!
//! Raft messages travel over one long-lived stream per peer. If a stream is full or broken,
//! messages are dropped and the loss is reported to Raft, which retransmits as needed. Snapshots
//! and unary RPCs use separate connections on a separate runtime so that they can't delay Raft
//! heartbeats.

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

/// Maximum gRPC message size between replicas, enforced on both ends.
///
/// A Raft batch is at most twice [`stream::BATCH_BYTES_TARGET`] plus one entry. The extra headroom
/// is for keepalive batches.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;

/// Peer connect timeout. Kept short because replicas are close together and proposals wait on the
/// connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// HTTP/2 ping interval and timeout. Without pings, it takes minutes to notice that a peer has lost
/// power.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// HTTP/2 flow control windows, sized to send a full Raft batch in one round trip.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Maximum number of unknown senders to track. Members may have joined while this replica was down,
/// and it has to reply to them before it can receive the entries that added them.
const NON_MEMBERS_MAX: usize = 16;

/// Timeout for forwarding a keepalive batch. The next batch accumulates in the meantime.
const FORWARD_KEEPALIVES_TIMEOUT: Duration = Duration::from_secs(2);

/// Delivery feedback from the transport to Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Report {
    /// Messages to this peer were lost.
    Unreachable(ReplicaId),
    /// The peer's process has exited, judging by refused connections. This may be a false or late
    /// report.
    ProcessExited(ReplicaId),
    /// A snapshot transfer to this peer succeeded or failed.
    SnapshotFinished { peer: ReplicaId, arrived: bool },
}

/// The error for a [`Report`] that can't be accepted yet, and may be retried.
#[derive(Debug, thiserror::Error)]
#[error("the Raft thread's queue is full")]
pub struct QueueFull;

/// Where to reach a replica, and which data directory it uses.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Contact {
    /// The `host:port` that peers connect to.
    #[prost(string, tag = 1)]
    pub address: String,
    /// The nonzero ID of the replica's data directory.
    #[prost(fixed64, tag = 2)]
    pub disk_id: u64,
}

/// This replica's identity, as presented to its peers.
#[derive(Clone, Debug)]
pub struct LocalReplica {
    pub id: ReplicaId,
    pub cluster_id: u64,
    /// This replica's address and disk ID.
    pub contact: Contact,
    pub dialer: Dialer,
}

/// A cheaply cloneable handle to the other replicas in the cluster.
#[derive(Clone, Debug)]
pub struct Peers {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    local: LocalReplica,
    address_book: RwLock<AddressBook>,
    /// Incremented on every address book change, so that streams can detect changes cheaply.
    address_book_version: AtomicU64,
    table: watch::Sender<PeerTable>,
    /// Triggers an early round of heartbeats.
    refresh: Notify,
    /// Runs snapshot transfers and unary RPCs.
    runtime: Runtime,
    /// Runs Raft message streams.
    raft_runtime: Runtime,
}

/// The connections to one peer.
#[derive(Clone, Debug)]
struct Peer {
    id: ReplicaId,
    contact: Contact,
    /// A dedicated client for the Raft message stream.
    raft: PeerClient<Channel>,
    /// The client for unary RPCs.
    unary_client: PeerClient<Channel>,
    channel: Channel,
    /// Whether the last heartbeat or query to this peer failed.
    is_unresponsive: Arc<AtomicBool>,
}

impl Peer {
    /// Returns whether `other` is a clone of this value and therefore shares its connections.
    fn is_same(&self, other: &Peer) -> bool {
        Arc::ptr_eq(&self.is_unresponsive, &other.is_unresponsive)
    }
}

impl Peers {
    /// Creates a peer set with no members.
    ///
    /// The configured `addresses` take precedence over those in the log, which may be outdated.
    /// Raft messages are sent on `raft_runtime`, and everything else on the current runtime.
    ///
    /// # Errors
    ///
    /// Returns an error if an address is invalid or there's no current Tokio runtime.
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
                address_book_version: AtomicU64::new(0),
                table: watch::Sender::default(),
                refresh: Notify::new(),
                runtime,
                raft_runtime,
            }),
        })
    }

    /// Replaces the member list, skipping this replica. Connections are established lazily.
    pub fn set_members(&self, members: impl Iterator<Item = (ReplicaId, Contact)>) {
        let mut address_book = self.address_book_mut();
        let mut previous_members = std::mem::take(&mut address_book.members);
        for (id, mut contact) in members.filter(|(id, _)| *id != self.inner.local.id) {
            // A configured address overrides the one in the log, and an address announced by the
            // member overrides both.
            if let Some(configured) = address_book.configured.get(&id) {
                contact.address.clone_from(configured);
            }
            if let Some(announced) = address_book.announced.get(&id)
                && announced.disk_id == contact.disk_id
            {
                contact.clone_from(announced);
            }

            // Reuse existing connections if the address and disk ID are unchanged.
            let unchanged_peer = previous_members
                .remove(&id)
                .filter(|peer| peer.contact == contact);
            if let Some(peer) = unchanged_peer.or_else(|| self.inner.open(id, contact)) {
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
        self.inner
            .address_book_version
            .fetch_add(1, Ordering::Release);
    }

    /// Records the address announced by a sender, which may be a member that moved or a replica
    /// that isn't known yet.
    pub fn learn_address(&self, id: ReplicaId, contact: Contact, reply_to: ReplyTo) {
        let is_local =
            id == self.inner.local.id || contact.disk_id == self.inner.local.contact.disk_id;
        if is_local || contact.address.is_empty() {
            return;
        }

        // Most calls are no-ops, so check under the read lock first. The check is repeated under
        // the write lock in case the address book changed in between.
        if self.address_book().classify_update(id, &contact, reply_to) == AddressUpdate::Unchanged {
            return;
        }

        let mut address_book = self.address_book_mut();
        match address_book.classify_update(id, &contact, reply_to) {
            AddressUpdate::Unchanged => return,
            AddressUpdate::Returned => {
                address_book.non_members.remove(&id);
            }
            AddressUpdate::Moved => {
                let Some(peer) = self.inner.open(id, contact.clone()) else {
                    return;
                };
                tracing::info!(
                    peer = id.0,
                    address = contact.address,
                    "peer address changed"
                );
                address_book.non_members.remove(&id);
                address_book.announced.insert(id, contact);
                address_book.members.insert(id, peer);
            }
            AddressUpdate::NonMember => {
                let Some(peer) = self.inner.open(id, contact.clone()) else {
                    return;
                };
                tracing::info!(
                    peer = id.0,
                    address = contact.address,
                    "learned the address of an unknown replica"
                );
                if address_book.non_members.len() >= NON_MEMBERS_MAX {
                    address_book.non_members.pop_first();
                }
                address_book.non_members.insert(id, peer);
            }
        }

        self.inner
            .address_book_version
            .fetch_add(1, Ordering::Release);
    }

    pub fn ids(&self) -> Vec<ReplicaId> {
        self.address_book().members.keys().copied().collect()
    }

    /// Returns whether the configuration includes an address for replica `id`.
    pub fn is_configured(&self, id: ReplicaId) -> bool {
        self.address_book().configured.contains_key(&id)
    }

    /// Returns the configured address for replica `id`.
    pub fn configured_address(&self, id: ReplicaId) -> Option<String> {
        self.address_book().configured.get(&id).cloned()
    }

    pub fn address(&self, id: ReplicaId) -> Option<String> {
        self.address_book()
            .members
            .get(&id)
            .map(|peer| peer.contact.address.clone())
    }

    /// Returns a channel for calling a member's other gRPC services.
    pub fn channel(&self, id: ReplicaId) -> Result<Channel, PeerError> {
        Ok(self.peer(id)?.channel)
    }

    /// Returns the runtime dedicated to Raft messages.
    pub fn raft_runtime(&self) -> &Runtime {
        &self.inner.raft_runtime
    }

    /// Returns this replica's identity, as presented to its peers.
    pub fn local(&self) -> &LocalReplica {
        &self.inner.local
    }

    /// Returns the outbound Raft streams, each of which is opened on first use.
    ///
    /// The `report` callback receives delivery reports. It's called from multiple tasks and must
    /// not block. If it returns [`QueueFull`], snapshot reports are retried and others are dropped.
    pub fn open_streams(
        &self,
        report: impl Fn(Report) -> Result<(), QueueFull> + Send + Sync + 'static,
    ) -> stream::PeerStreams {
        stream::PeerStreams::new(self.clone(), Arc::new(report))
    }

    /// Forwards keepalives to the leader, filling in the cluster ID.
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
        let mut client = peer.unary_client.clone();
        let call = client.forward_keepalives(request);
        error::with_timeout(
            FORWARD_KEEPALIVES_TIMEOUT,
            peer.id,
            &peer.contact.address,
            call,
        )
        .await
    }

    /// Asks a member for its identity and what it knows about this replica.
    pub async fn identify(&self, id: ReplicaId) -> Result<IdentifyResponse, PeerError> {
        let peer = self.peer(id)?;
        let local = &self.inner.local;
        identify(
            peer.unary_client,
            id,
            &peer.contact.address,
            local.id,
            local.contact.disk_id,
        )
        .await
    }

    fn peer(&self, id: ReplicaId) -> Result<Peer, PeerError> {
        self.address_book()
            .members
            .get(&id)
            .cloned()
            .ok_or(PeerError::Unknown { id })
    }

    /// Returns the destination for messages to `id`. This is normally the member with that ID. If a
    /// non-member has sent messages under the same ID more recently, replies go to the non-member
    /// instead.
    fn recipient(&self, id: ReplicaId) -> Option<Peer> {
        let address_book = self.address_book();
        let peer = address_book
            .non_members
            .get(&id)
            .or_else(|| address_book.members.get(&id));
        peer.cloned()
    }

    fn address_book_version(&self) -> u64 {
        self.inner.address_book_version.load(Ordering::Acquire)
    }

    fn address_book(&self) -> RwLockReadGuard<'_, AddressBook> {
        self.inner.address_book.read()
    }

    fn address_book_mut(&self) -> RwLockWriteGuard<'_, AddressBook> {
        self.inner.address_book.write()
    }
}

impl Inner {
    /// Creates lazy connections to a peer. Logs a warning and returns `None` if its address is
    /// invalid.
    fn open(&self, id: ReplicaId, contact: Contact) -> Option<Peer> {
        let endpoint = match endpoint(id, &contact.address) {
            Ok(endpoint) => endpoint,
            Err(error) => {
                tracing::warn!(%error, "ignoring a peer with an invalid address");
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
            unary_client: client(channel.clone()),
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
