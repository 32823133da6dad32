//! Raises the cluster version when all members support a higher one. The leader does it.

use std::time::Duration;

use tracing::{info, warn};
use trimtab_registry::cluster_version::SUPPORTED;
use trimtab_registry::command::Command;

use crate::raft::handle::Handle;
use crate::raft::transport::Peers;
use crate::tasks::ticks;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the cluster has the version that this release supports.
pub(crate) async fn raise(handle: &Handle, peers: &Peers) {
    let mut ticks = ticks(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        let current = handle.registry().cluster_version();
        if current >= SUPPORTED {
            return;
        }

        if let Some(version) = supported_by_all(handle, peers)
            && version > current
        {
            match handle.propose(Command::SetClusterVersion(version)).await {
                Ok(_) => info!(version, "cluster version raised"),
                Err(error) => warn!(version, %error, "cluster version not raised"),
            }
        }
    }
}

/// The highest cluster version that all members support. `None` if one of them does not answer.
fn supported_by_all(handle: &Handle, peers: &Peers) -> Option<u32> {
    let members = handle.status().borrow().members.clone();
    let table = peers.table().borrow().clone();

    let mut lowest = SUPPORTED;
    for (id, _) in members.membership.iter() {
        if id == peers.local().id {
            continue;
        }
        let peer = table.get(&id).filter(|peer| peer.is_answering())?;
        lowest = lowest.min(peer.last.cluster_version);
    }
    Some(lowest)
}
