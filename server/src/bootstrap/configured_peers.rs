//! Raises an alarm while a replica in `--peers` or `--join` belongs to another cluster.
//!
//! These settings decide only the first start. So replicas that were restored or started one by one
//! never exchange Raft messages. The replica keeps serving: it cannot know which of the clusters is
//! the wrong one.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use tracing::warn;
use trimtab_proto::internal::v1::IdentifyResponse;

use crate::raft::transport::{LocalReplica, identify_at};
use crate::replica::context::Context;

/// Time between two rounds of requests.
const ASK_INTERVAL: Duration = Duration::from_secs(2);

/// Asks the configured `addresses` for their cluster, again and again. Members are left out: Raft
/// detects theirs.
pub(crate) async fn check(context: Context, addresses: Vec<String>) {
    let (peers, own) = (&context.peers, context.peers.own());
    loop {
        let members = peers.ids().into_iter().filter_map(|id| peers.address(id));
        let mut known: Vec<String> = members.collect();
        known.push(own.contact.address.clone());
        let others = addresses.iter().filter(|address| !known.contains(address));
        let asked = others.map(|address| async move {
            let answer = identify_at(&own.dialer, address, 0, own.id, own.contact.disk_id).await;
            let is_other =
                |answer: &IdentifyResponse| ![0, own.cluster_id].contains(&answer.cluster_id);
            Some(alarm(own, address, &answer.ok().filter(is_other)?))
        });
        let alarm = join_all(asked).await.into_iter().flatten().next();
        let before = context
            .other_clusters
            .peer_alarm
            .send_replace(alarm.clone());
        if let Some(alarm) = alarm.filter(|alarm| before.as_ref() != Some(alarm)) {
            warn!("{alarm}");
        }
        sleep(ASK_INTERVAL).await;
    }
}

fn alarm(own: &LocalReplica, address: &str, peer: &IdentifyResponse) -> String {
    format!(
        "replica {id} and its configured peer at {address} belong to different clusters, {:016x} and \
         {:016x}, so they serve different routes. Each `snapshot restore` creates a cluster of its \
         own. Keep one cluster. Stop the replicas of the other, start them with empty data \
         directories and with --join instead of --peers, and add them with `trimtab cluster add`. If \
         {address} is no peer any more, take it out of the settings of replica {id}",
        own.cluster_id,
        peer.cluster_id,
        id = own.id,
    )
}
