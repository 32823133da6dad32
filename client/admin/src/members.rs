//! Adds, promotes and removes replicas of the registry.

use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep};
use trimtab_proto::v1 as wire;

use crate::AdminClient;
use crate::stubs::cluster;
use trimtab_client::Error;
use trimtab_client::registry::Retry;

/// The default deadline of a change of the replicas. It is written to the disks of a quorum.
const MEMBERS_DEADLINE: Duration = Duration::from_secs(16);

/// The interval of checks whether a replica has caught up.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(200);

/// The replicas after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MembersChange {
    /// The changed replica.
    pub id: u64,
    /// False if nothing had to change.
    pub changed: bool,
    /// The ids of the voters.
    pub voters: Vec<u64>,
    /// The ids of the learners.
    pub learners: Vec<u64>,
}

/// An added replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AddedReplica {
    /// Its address.
    pub address: String,
    /// Its id, and the replicas after the change.
    #[serde(flatten)]
    pub change: MembersChange,
}

/// The result of a leadership transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Leadership {
    /// The new leader.
    pub leader_id: u64,
}

impl AdminClient {
    /// Adds the replica at `address` as a learner. It must run with `--join` and an empty data
    /// directory.
    pub async fn add_replica(&self, address: &str) -> Result<AddedReplica, Error> {
        let (actor, reason) = self.author.clone();
        let request = wire::AddReplicaRequest {
            address: address.to_owned(),
            actor,
            reason,
        };
        let deadline = self.time_for("AddReplica", MEMBERS_DEADLINE)?;
        let answer = self
            .cluster
            .call("AddReplica", Retry::Idempotent, deadline, |channel| {
                let request = request.clone();
                async move { cluster(channel).add_replica(request).await }
            })
            .await?;
        Ok(AddedReplica {
            address: answer.address,
            change: members_change(answer.id, answer.changed, answer.members),
        })
    }

    /// Makes a replica a voter as soon as it has caught up. With `replacing`, removes that voter in
    /// the same step.
    pub async fn promote_replica(
        &self,
        id: u64,
        replacing: Option<u64>,
    ) -> Result<MembersChange, Error> {
        let replacing = replacing.unwrap_or(0);
        let (actor, reason) = self.author.clone();
        let request = wire::PromoteReplicaRequest {
            id,
            replacing,
            actor,
            reason,
        };
        let deadline = self.time_for("PromoteReplica", MEMBERS_DEADLINE)?;
        let started = Instant::now();
        loop {
            let left = deadline.saturating_sub(started.elapsed());
            let asked = (self.cluster).call("PromoteReplica", Retry::Idempotent, left, |channel| {
                let request = request.clone();
                async move { cluster(channel).promote_replica(request).await }
            });
            match asked.await {
                Err(Error::NotReady(_)) if started.elapsed() + CATCH_UP_PAUSE < deadline => {
                    sleep(CATCH_UP_PAUSE).await;
                }
                answer => {
                    let answer = answer?;
                    return Ok(members_change(id, answer.changed, answer.members));
                }
            }
        }
    }

    /// Removes a replica. With `force`, it is removed even if too few of the other replicas can be
    /// reached for a quorum.
    pub async fn remove_replica(&self, id: u64, force: bool) -> Result<MembersChange, Error> {
        let (actor, reason) = self.author.clone();
        let request = wire::RemoveReplicaRequest {
            id,
            force,
            actor,
            reason,
        };
        let deadline = self.time_for("RemoveReplica", MEMBERS_DEADLINE)?;
        let answer = self
            .cluster
            .call("RemoveReplica", Retry::Idempotent, deadline, |channel| {
                let request = request.clone();
                async move { cluster(channel).remove_replica(request).await }
            })
            .await?;
        Ok(members_change(id, answer.changed, answer.members))
    }

    /// Transfers the leadership to the replica `to`, or to the replica with the newest log.
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<Leadership, Error> {
        let to = to.unwrap_or(0);
        let request = wire::TransferLeadershipRequest { to };
        let deadline = self.time_for("TransferLeadership", MEMBERS_DEADLINE)?;
        // Without a target, a repeated request would transfer the leadership twice.
        let repeat = match to {
            0 => Retry::OnlyIfNotSent,
            _ => Retry::Idempotent,
        };
        let answer = self
            .cluster
            .call(
                "TransferLeadership",
                repeat,
                deadline,
                |channel| async move { cluster(channel).transfer_leadership(request).await },
            )
            .await?;
        let leader_id = answer.leader_id;
        Ok(Leadership { leader_id })
    }
}

fn members_change(id: u64, changed: bool, members: Option<wire::Members>) -> MembersChange {
    let members = members.unwrap_or_default();
    MembersChange {
        id,
        changed,
        voters: members.voters,
        learners: members.learners,
    }
}
