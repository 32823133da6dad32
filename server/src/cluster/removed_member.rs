//! Detects that this replica was removed from the cluster, and stops it when its vote is no longer
//! needed.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use trimtab_proto::internal::v1::IdentifyResponse;
use trimtab_registry::replica::ReplicaId;

use crate::cluster::Cluster;
use crate::raft::handle::Handle;
use crate::raft::health::Health;
use crate::raft::removal::{RemovalConfirmations, RemovalNotice};
use crate::raft::status::ConsensusStatus;
use crate::raft::transport::{Peers, identify_at};

/// How often to poll the other members while this replica has no leader.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often to poll once this replica has applied its own removal. The other members learn of the
/// removal within a heartbeat, so this interval is short.
const REMOVED_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Stops this replica once enough members confirm that it was removed.
///
/// A removed replica no longer receives Raft messages, so it polls the other members whenever it
/// has no leader or its own log contains the removal.
pub(crate) async fn watch_for_removal(cluster: Arc<Cluster>) {
    let handle = &cluster.raft;
    let mut status = handle.status();
    let started = Instant::now();
    let mut confirmations = RemovalConfirmations::default();

    while wait_for_possible_removal(&mut status, handle).await {
        for response in identify_all(&cluster.peers, &confirmations).await {
            if response.removed && response.cluster_id == handle.cluster_id() {
                confirmations.record(to_removal_notice(response), started.elapsed());
            }
        }
        if confirmations.may_stop(started.elapsed()) {
            handle.stop_after_removal();
        }

        let interval = if status.borrow().removed {
            REMOVED_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        };
        sleep(interval).await;
    }
}

/// Waits until this replica is removed or isolated. Returns `false` on shutdown.
async fn wait_for_possible_removal(
    status: &mut watch::Receiver<ConsensusStatus>,
    handle: &Handle,
) -> bool {
    let removed = async { status.wait_for(|status| status.removed).await.is_ok() };
    tokio::select! {
        is_removed = removed => is_removed,
        () = handle.wait_for_health(Health::is_isolated) => true,
    }
}

/// Sends `Identify` to every known member and to the voters listed in the most up-to-date response.
async fn identify_all(
    peers: &Peers,
    confirmations: &RemovalConfirmations,
) -> Vec<IdentifyResponse> {
    let local = peers.local();
    let ids = peers.ids();
    let voter_requests = confirmations
        .voters()
        .iter()
        .filter(|(id, _)| **id != local.id && !ids.contains(id))
        .map(|(id, address)| {
            identify_at(&local.dialer, address, *id, local.id, local.contact.disk_id)
        });

    let (member_responses, voter_responses) = tokio::join!(
        join_all(ids.iter().map(|id| peers.identify(*id))),
        join_all(voter_requests)
    );
    member_responses
        .into_iter()
        .chain(voter_responses)
        .flatten()
        .collect()
}

fn to_removal_notice(response: IdentifyResponse) -> RemovalNotice {
    RemovalNotice {
        from: ReplicaId(response.replica_id),
        applied: response.applied_index,
        voters: response
            .voters
            .into_iter()
            .map(|voter| (ReplicaId(voter.replica_id), voter.address))
            .collect(),
    }
}
