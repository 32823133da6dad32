//! Finalizes an upgrade by raising the cluster version.
//!
//! Replicas can't be downgraded afterward, so the version is only raised at an operator's request.

use tonic::Status;
use trimtab_proto::v1::FinalizeUpgradeResponse;
use trimtab_registry::cluster_version::SUPPORTED;
use trimtab_registry::command::Command;
use trimtab_registry::replica::ReplicaId;

use super::Cluster;

#[derive(Debug, thiserror::Error)]
enum UpgradeError {
    #[error("replica {0} is unreachable; start or remove it first")]
    Unreachable(ReplicaId),
    #[error("replica {0} is still running an older release; upgrade it first")]
    Outdated(ReplicaId),
    #[error("replica state has diverged; run `trimtab cluster status` for details")]
    Diverged,
}

impl Cluster {
    pub(crate) async fn finalize_upgrade(&self) -> Result<FinalizeUpgradeResponse, Status> {
        self.raft.operator_read_barrier().await?;
        self.check_upgraded().map_err(|reason| {
            Status::failed_precondition(format!("cannot finalize the upgrade: {reason}"))
        })?;

        let changed = self.raft.registry().cluster_version() < SUPPORTED;
        if changed {
            self.raft
                .propose(Command::SetClusterVersion(SUPPORTED))
                .await?;
            tracing::info!(version = SUPPORTED, "upgrade finalized");
        }

        Ok(FinalizeUpgradeResponse {
            cluster_version: SUPPORTED,
            changed,
        })
    }

    fn check_upgraded(&self) -> Result<(), UpgradeError> {
        let table = self.peers.table().borrow().clone();
        for id in self.peers.ids() {
            let peer = table.get(&id).filter(|peer| peer.is_responsive());
            match peer.map(|peer| peer.last.cluster_version) {
                None => return Err(UpgradeError::Unreachable(id)),
                Some(SUPPORTED) => {}
                Some(..SUPPORTED) => return Err(UpgradeError::Outdated(id)),
                Some(_) => return Err(UpgradeError::Outdated(self.id)),
            }
        }

        if !self.diverged_peers.lock().is_empty() {
            return Err(UpgradeError::Diverged);
        }
        Ok(())
    }
}
