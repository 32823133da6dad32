//! Detects messages and registrations that are addressed to another cluster.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use trimtab_proto::internal::v1::RaftRequest;
use trimtab_registry::history::ChangeKind;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use crate::raft::membership::ADDRESS_BYTES_MAX;

/// How long a detected message counts. Members repeat theirs at least once a second.
const COUNTS_FOR: Duration = Duration::from_secs(60);

/// A member of another cluster that sends Raft messages to this replica.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct OtherMember {
    pub id: u64,
    pub cluster_id: u64,
    pub address: String,
    /// The id of this replica in that cluster.
    pub receiver: u64,
}

impl OtherMember {
    /// The sender of a message. `None` if its address is missing or invalid. The address becomes
    /// part of commands that operators copy.
    pub fn of(sent: &RaftRequest) -> Option<Self> {
        let address = sent.from_address.as_str();
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".:-_[]".contains(c);
        let is_address = (1..=ADDRESS_BYTES_MAX).contains(&address.len())
            && !address.starts_with('-')
            && address.chars().all(is_allowed);
        is_address.then(|| Self {
            id: sent.from_replica,
            cluster_id: sent.cluster_id,
            address: address.to_owned(),
            receiver: sent.to_replica,
        })
    }
}

/// The latest messages for other clusters.
#[derive(Debug, Default)]
pub struct OtherClusters {
    member: watch::Sender<Option<(OtherMember, Instant)>>,
    request: watch::Sender<Option<(OtherRequest, Instant)>>,
    /// The alarm while a configured peer belongs to another cluster.
    pub(crate) peer_alarm: watch::Sender<Option<String>>,
}

/// A request of an instance for another cluster.
#[derive(Debug)]
struct OtherRequest {
    cluster_id: u64,
    /// Identity and address. The cluster id may be invented.
    client: String,
}

/// Whether an operator has changed a route. Then the registry was not created by mistake.
pub fn is_in_use(registry: &Registry) -> bool {
    let is_automatic = |kind| matches!(kind, ChangeKind::Created | ChangeKind::Recovered { .. });
    let mut changes = registry.services().flat_map(Service::history);
    changes.any(|change| !is_automatic(change.kind))
}

impl OtherClusters {
    /// A member of another cluster sent Raft messages here.
    pub fn member_sent(&self, member: OtherMember) {
        self.member.send_replace(Some((member, Instant::now())));
    }

    /// An instance sent a request here for another cluster.
    pub fn instance_sent(&self, cluster_id: u64, client: String) {
        let request = OtherRequest { cluster_id, client };
        self.request.send_replace(Some((request, Instant::now())));
    }

    /// Changes with each message of a member of another cluster.
    pub(crate) fn members(&self) -> watch::Receiver<Option<(OtherMember, Instant)>> {
        self.member.subscribe()
    }

    /// The alarm for operators of replica `own`, with the next steps. `None` if no member of
    /// another cluster sent a message recently.
    pub fn member_alarm(&self, own: u64) -> Option<String> {
        let sent = self.member.borrow();
        let (member, _) = sent.as_ref().filter(|(_, at)| at.elapsed() < COUNTS_FOR)?;
        let OtherMember {
            id,
            cluster_id,
            address,
            receiver,
        } = member;
        Some(format!(
            "replica {own} is a member of two clusters: replica {id} at {address} knows it as \
             replica {receiver} of cluster {cluster_id:016x}. To stay in this cluster: `trimtab \
             cluster remove {receiver} --endpoints {address}`. To return to the other one: stop \
             replica {own}, move its data directory away, and start it again"
        ))
    }

    /// The same for requests of instances. `registry` is that of replica `own`.
    pub fn instance_alarm(&self, own: u64, registry: impl FnOnce() -> Registry) -> Option<String> {
        let sent = self.request.borrow();
        let (request, _) = sent.as_ref().filter(|(_, at)| at.elapsed() < COUNTS_FOR)?;
        let OtherRequest { cluster_id, client } = request;
        (!is_in_use(&registry())).then(|| {
            format!(
                "an instance of another cluster, {cluster_id:016x}, sends requests to replica {own}: \
                 {client}. If that cluster still runs, replica {own} may belong there: stop it, move \
                 its data directory away, and start it with --join and the address of a running member"
            )
        })
    }
}
