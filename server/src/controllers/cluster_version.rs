//! Raises the cluster version when all members support a higher one. The leader does it.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};
use trimtab_registry::cluster_version::SUPPORTED;
use trimtab_registry::command::Command;

use crate::raft::handle::Handle;
use crate::raft::transport::Peers;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the cluster has the version that this release supports.
pub(crate) async fn raise(handle: Handle, peers: Peers) {
    let mut ticks = interval(LOOK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let current = handle.registry().cluster_version();
        if current >= SUPPORTED {
            return;
        }
        if !handle.status().borrow().is_leader() {
            continue;
        }
        let Some(version) = supported_by_all(&handle, &peers).await else {
            continue;
        };
        if version > current {
            match handle.propose(Command::SetClusterVersion(version)).await {
                Ok(_) => info!(version, "cluster version raised"),
                Err(error) => warn!(version, %error, "cluster version not raised"),
            }
        }
    }
}

/// The highest cluster version that all members support. `None` if one of them
/// does not answer.
async fn supported_by_all(handle: &Handle, peers: &Peers) -> Option<u32> {
    let members = handle.status().borrow().members.clone();
    let own = peers.own().id;
    let others = members.membership.iter().map(|(id, _)| id);
    let answers = others.filter(|id| *id != own).map(|id| peers.identify(id));
    let answers = join_all(answers).await;
    let versions = answers
        .into_iter()
        .map(|answer| answer.ok().map(|answer| answer.cluster_version));
    versions.chain([Some(SUPPORTED)]).min().flatten()
}
