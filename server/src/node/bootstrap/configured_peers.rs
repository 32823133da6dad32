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
use crate::raft::transport::identify_at;

/// Interval between rounds of `Identify` requests.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Polls the configured `addresses` for their cluster IDs. Current members are skipped, because
/// their Raft messages already carry a cluster ID.
pub(crate) async fn check(cluster: Arc<Cluster>, addresses: Vec<String>) {
    let peers = &cluster.peers;
    let local = peers.local();
    loop {
        let mut known: Vec<String> = peers
            .ids()
            .into_iter()
            .filter_map(|id| peers.address(id))
            .collect();
        known.push(local.contact.address.clone());

        let others = addresses.iter().filter(|address| !known.contains(address));
        let requests = others.map(|address| async move {
            let response = identify_at(
                &local.dialer,
                address,
                ReplicaId::NONE,
                local.id,
                local.contact.disk_id,
            )
            .await;
            let cluster_id = response.ok()?.cluster_id;
            let is_other_cluster = cluster_id != 0 && cluster_id != local.cluster_id;
            is_other_cluster.then(|| OtherPeer {
                address: address.clone(),
                cluster_id,
            })
        });
        let found = join_all(requests).await.into_iter().flatten().next();

        let before = cluster.other_clusters.replace_peer(found.clone());
        if let Some(peer) = found
            && before.as_ref() != Some(&peer)
        {
            warn!(
                "{}",
                other_clusters::peer_alarm(local.id, local.cluster_id, &peer)
            );
        }

        sleep(POLL_INTERVAL).await;
    }
}
