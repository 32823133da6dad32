//! Detects replicas in `--peers` or `--join` that belong to another cluster.
//!
//! These settings decide only the first start. So replicas that were restored or started one by one
//! never exchange Raft messages. The replica keeps serving: it cannot know which of the clusters is
//! the wrong one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use tracing::warn;

use crate::cluster::Cluster;
use crate::monitor::alarms::other_clusters;
use crate::raft::other_clusters::OtherPeer;
use crate::raft::transport::identify_at;

/// Time between two rounds of requests.
const ASK_INTERVAL: Duration = Duration::from_secs(2);

/// Asks the configured `addresses` for their cluster, again and again. Members are left out: Raft
/// detects theirs.
pub(crate) async fn check(cluster: Arc<Cluster>, addresses: Vec<String>) {
    let (peers, own) = (&cluster.peers, cluster.peers.own());
    loop {
        let members = peers.ids().into_iter().filter_map(|id| peers.address(id));
        let mut known: Vec<String> = members.collect();
        known.push(own.contact.address.clone());
        let others = addresses.iter().filter(|address| !known.contains(address));
        let asked = others.map(|address| async move {
            let answer = identify_at(&own.dialer, address, 0, own.id, own.contact.disk_id).await;
            let cluster_id = answer.ok()?.cluster_id;
            (![0, own.cluster_id].contains(&cluster_id)).then(|| OtherPeer {
                address: address.clone(),
                cluster_id,
            })
        });
        let found = join_all(asked).await.into_iter().flatten().next();
        let before = cluster.other_clusters.replace_peer(found.clone());
        if let Some(peer) = found.filter(|peer| before.as_ref() != Some(peer)) {
            warn!("{}", other_clusters::of_peer(own.id, own.cluster_id, &peer));
        }
        sleep(ASK_INTERVAL).await;
    }
}
