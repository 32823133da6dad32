//! Detects messages and registrations that are addressed to another cluster.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use trimtab_proto::internal::v1::RaftRequest;
use trimtab_registry::history::ChangeKind;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use crate::raft::membership::ADDRESS_BYTES_MAX;

/// How long a misdirected message is remembered. Members resend at least once a second.
const RECENT_WINDOW: Duration = Duration::from_secs(60);

/// A member of another cluster that sends Raft messages to this replica.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct OtherMember {
    pub id: ReplicaId,
    pub cluster_id: u64,
    pub address: String,
    /// This replica's ID in the other cluster.
    pub receiver: ReplicaId,
}

impl OtherMember {
    /// Returns a message's sender, or `None` if its address is missing or invalid. Validation is
    /// strict because the address appears in commands that operators copy and paste.
    pub fn from_request(request: &RaftRequest) -> Option<Self> {
        let address = request.from_address.as_str();
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".:-_[]".contains(c);
        let is_address = (1..=ADDRESS_BYTES_MAX).contains(&address.len())
            && !address.starts_with('-')
            && address.chars().all(is_allowed);

        is_address.then(|| Self {
            id: ReplicaId(request.from_replica),
            cluster_id: request.cluster_id,
            address: address.to_owned(),
            receiver: ReplicaId(request.to_replica),
        })
    }
}

/// The most recent evidence of other clusters.
#[derive(Debug, Default)]
pub struct OtherClusters {
    member: watch::Sender<Option<Received<OtherMember>>>,
    request: watch::Sender<Option<Received<OtherRequest>>>,
    peer: watch::Sender<Option<OtherPeer>>,
}

/// A value and the time it arrived.
#[derive(Clone, Debug)]
pub(crate) struct Received<T> {
    pub(crate) value: T,
    at: Instant,
}

impl<T> Received<T> {
    fn now(value: T) -> Self {
        let at = Instant::now();
        Self { value, at }
    }
}

/// A replica in `--peers` or `--join` that belongs to another cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct OtherPeer {
    pub(crate) address: String,
    pub(crate) cluster_id: u64,
}

/// An instance request that was addressed to another cluster.
#[derive(Clone, Debug)]
pub(crate) struct OtherRequest {
    pub(crate) cluster_id: u64,
    /// The client's identity and address. A client can claim any cluster ID, so operators need to
    /// know who sent the request.
    pub(crate) client: String,
}

/// Returns whether an operator has changed a route, which implies that the registry wasn't created
/// by accident.
pub fn is_in_use(registry: &Registry) -> bool {
    let is_automatic = |kind| matches!(kind, ChangeKind::Created | ChangeKind::Recovered { .. });
    let mut changes = registry.services().flat_map(Service::history);
    changes.any(|change| !is_automatic(change.kind))
}

impl OtherClusters {
    /// Records a Raft message from another cluster's member.
    pub fn record_member(&self, member: OtherMember) {
        self.member.send_replace(Some(Received::now(member)));
    }

    /// Records an instance request addressed to another cluster.
    pub fn record_request(&self, cluster_id: u64, client: String) {
        let request = OtherRequest { cluster_id, client };
        self.request.send_replace(Some(Received::now(request)));
    }

    /// Returns a receiver that's notified of every message from another cluster's member.
    pub(crate) fn watch_members(&self) -> watch::Receiver<Option<Received<OtherMember>>> {
        self.member.subscribe()
    }

    /// Sets the configured peer that belongs to another cluster, returning the previous value.
    pub(crate) fn replace_peer(&self, peer: Option<OtherPeer>) -> Option<OtherPeer> {
        self.peer.send_replace(peer)
    }

    pub(crate) fn peer(&self) -> Option<OtherPeer> {
        self.peer.borrow().clone()
    }

    /// Returns the last member of another cluster to make contact within [`RECENT_WINDOW`].
    pub(crate) fn recent_member(&self) -> Option<OtherMember> {
        recent(&self.member)
    }

    /// Returns the last request for another cluster received within [`RECENT_WINDOW`].
    pub(crate) fn recent_request(&self) -> Option<OtherRequest> {
        recent(&self.request)
    }
}

fn recent<T: Clone>(latest: &watch::Sender<Option<Received<T>>>) -> Option<T> {
    let Received { value, at } = latest.borrow().clone()?;
    (at.elapsed() < RECENT_WINDOW).then_some(value)
}
