//! Detects replicas in `--peers` or `--join` that belong to another cluster.
//!
//! These flags only determine membership on first startup. Replicas that were restored or
//! bootstrapped separately never exchange Raft messages, so they need this check to notice each
//! other. If a peer is in another cluster, this replica keeps serving, because it can't tell which
//! cluster is the intended one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use tracing::warn;
use trimtab_registry::replica::ReplicaId;

use crate::cluster::Cluster;
use crate::monitor::alarms::other_clusters;
use crate::raft::other_clusters::OtherPeer;
use crate::raft::transport::{LocalReplica, identify_at};

/// Interval between rounds of `Identify` requests.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Polls the configured `addresses` for their cluster IDs. Current members are skipped, because
/// their Raft messages already carry a cluster ID.
pub(crate) async fn check(cluster: Arc<Cluster>, addresses: Vec<String>) {
    let peers = &cluster.peers;
    let local = peers.local();
    loop {
        let mut member_addresses: Vec<String> = peers
            .ids()
            .into_iter()
            .filter_map(|id| peers.address(id))
            .collect();
        member_addresses.push(local.contact.address.clone());

        let requests = addresses
            .iter()
            .filter(|address| !member_addresses.contains(address))
            .map(|address| probe_for_other_cluster(local, address));
        let foreign_peer = join_all(requests).await.into_iter().flatten().next();

        let previous_peer = cluster.other_clusters.replace_peer(foreign_peer.clone());
        if let Some(peer) = foreign_peer
            && previous_peer.as_ref() != Some(&peer)
        {
            warn!(
                "{}",
                other_clusters::peer_alarm(local.id, local.cluster_id, &peer)
            );
        }

        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the replica at `address` if it responds and belongs to another cluster.
async fn probe_for_other_cluster(local: &LocalReplica, address: &str) -> Option<OtherPeer> {
    let request = identify_at(
        &local.dialer,
        address,
        ReplicaId::NONE,
        local.id,
        local.contact.disk_id,
    );
    let cluster_id = request.await.ok()?.cluster_id;

    let has_cluster = cluster_id != 0;
    if !has_cluster || cluster_id == local.cluster_id {
        return None;
    }
    Some(OtherPeer {
        address: address.to_owned(),
        cluster_id,
    })
}
