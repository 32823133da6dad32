//! Membership changes. Any replica accepts them and forwards them to the leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use trimtab_proto::v1::cluster_client::ClusterClient;
use trimtab_proto::v1::{
    AddReplicaRequest, AddReplicaResponse, Members, PromoteReplicaRequest, PromoteReplicaResponse,
    ReadmitReplicaRequest, ReadmitReplicaResponse, RemoveReplicaRequest, RemoveReplicaResponse,
    TransferLeadershipRequest, TransferLeadershipResponse,
};
use trimtab_registry::rejection::Rejection;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::text::{Actor, Identity, Reason};

use crate::cluster::Cluster;
use crate::errors::from_invalid;
use crate::raft::conf_change::{Change, ChangeError};
use crate::raft::error::ProposeError;
use crate::raft::handle::members::ChangeOutcome;
use crate::raft::membership::{Contact, Record};
use crate::raft::transport::identify_at;
use crate::wall_clock;

mod readmit;

/// How long a request waits for a leader. Allows for one or two elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout for a request forwarded to the leader.
const LEADER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(7);

/// How long to retry transient rejections, which occur while another change is in progress or
/// before a new leader has heard from every member.
const RETRY_TIMEOUT: Duration = Duration::from_millis(1_500);

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Metadata key that carries the original client's identity on a forwarded request. Such requests
/// are never forwarded again, which prevents loops when replicas disagree on the leader.
pub(crate) const FORWARDED_FOR: &str = "trimtab-forwarded-for-bin";

type Leader = ClusterClient<Channel>;

/// The client that requested a membership change.
#[derive(Debug)]
pub(crate) struct Requester {
    pub(crate) identity: Identity,
    /// Whether the request carries [`FORWARDED_FOR`].
    pub(crate) is_forwarded: bool,
}

impl Cluster {
    /// Adds a replica as a learner.
    pub(crate) async fn add_replica(
        self: &Arc<Self>,
        requester: Requester,
        request: AddReplicaRequest,
    ) -> Result<AddReplicaResponse, Status> {
        let forward =
            |mut leader: Leader, request| async move { leader.add_replica(request).await };
        run_on_leader(self, requester, request, add, forward).await
    }

    /// Promotes a learner to a voter.
    pub(crate) async fn promote_replica(
        self: &Arc<Self>,
        requester: Requester,
        request: PromoteReplicaRequest,
    ) -> Result<PromoteReplicaResponse, Status> {
        let forward =
            |mut leader: Leader, request| async move { leader.promote_replica(request).await };
        run_on_leader(self, requester, request, promote, forward).await
    }

    /// Removes a replica permanently.
    pub(crate) async fn remove_replica(
        self: &Arc<Self>,
        requester: Requester,
        request: RemoveReplicaRequest,
    ) -> Result<RemoveReplicaResponse, Status> {
        let forward =
            |mut leader: Leader, request| async move { leader.remove_replica(request).await };
        run_on_leader(self, requester, request, remove, forward).await
    }

    /// Readmits a replica that lost its data, as a learner.
    pub(crate) async fn readmit_replica(
        self: &Arc<Self>,
        requester: Requester,
        request: ReadmitReplicaRequest,
    ) -> Result<ReadmitReplicaResponse, Status> {
        let forward =
            |mut leader: Leader, request| async move { leader.readmit_replica(request).await };
        run_on_leader(self, requester, request, readmit::readmit, forward).await
    }

    /// Transfers leadership to another replica.
    pub(crate) async fn transfer_leadership(
        self: &Arc<Self>,
        requester: Requester,
        request: TransferLeadershipRequest,
    ) -> Result<TransferLeadershipResponse, Status> {
        let forward =
            |mut leader: Leader, request| async move { leader.transfer_leadership(request).await };
        let execute = |cluster, request, _| transfer_leadership(cluster, request);
        run_on_leader(self, requester, request, execute, forward).await
    }
}

/// Runs `execute` if this replica is the leader, or sends the request to the leader with `forward`.
async fn run_on_leader<Req: Clone, Rsp, E, F>(
    cluster: &Arc<Cluster>,
    requester: Requester,
    request: Req,
    execute: impl Fn(Arc<Cluster>, Req, Identity) -> E,
    forward: impl Fn(Leader, Request<Req>) -> F,
) -> Result<Rsp, Status>
where
    E: Future<Output = Result<Rsp, Status>>,
    F: Future<Output = Result<Response<Rsp>, Status>>,
{
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        let leader = cluster.raft.status().borrow().leader();
        let result = match leader {
            Some(id) if id == cluster.id => {
                execute(cluster.clone(), request.clone(), requester.identity.clone()).await
            }
            Some(id) if !requester.is_forwarded => {
                forward_to(cluster, id, request.clone(), &requester.identity, &forward).await
            }
            Some(_) | None => Err(no_leader_error(cluster)),
        };
        let error = match result {
            Ok(response) => return Ok(response),
            Err(status) => status,
        };

        // UNAVAILABLE means nothing changed, so retrying is safe. If another replica forwarded this
        // request, let that replica retry, because we can't forward it again to the next leader.
        if error.code() != Code::Unavailable || requester.is_forwarded || Instant::now() >= deadline
        {
            return Err(error);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn no_leader_error(cluster: &Cluster) -> Status {
    Status::unavailable(format!(
        "replica {} has no leader and cannot make changes; run `trimtab cluster status` to see \
         which replicas are down",
        cluster.id
    ))
}

async fn forward_to<Req, Rsp, F>(
    cluster: &Cluster,
    leader: ReplicaId,
    request: Req,
    identity: &Identity,
    forward: impl Fn(Leader, Request<Req>) -> F,
) -> Result<Rsp, Status>
where
    F: Future<Output = Result<Response<Rsp>, Status>>,
{
    let channel = cluster
        .peers
        .channel(leader)
        .map_err(|error| Status::unavailable(error.to_string()))?;

    let mut request = Request::new(request);
    let forwarded_for = MetadataValue::from_bytes(identity.as_str().as_bytes());
    request
        .metadata_mut()
        .insert_bin(FORWARDED_FOR, forwarded_for);

    let response = forward(Leader::new(channel), request);
    match tokio::time::timeout(LEADER_RESPONSE_TIMEOUT, response).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        // If the status has no underlying error, the leader itself returned it. Otherwise the
        // transport failed, and the change may or may not have been made.
        Ok(Err(status)) if std::error::Error::source(&status).is_none() => Err(status),
        Ok(Err(status)) => Err(Status::unknown(format!(
            "no response from the leader (replica {leader}): {}; retry the command",
            status.message()
        ))),
        Err(_) => Err(Status::unknown(format!(
            "no response from the leader (replica {leader}) within {} s; retry the command",
            LEADER_RESPONSE_TIMEOUT.as_secs()
        ))),
    }
}

/// Makes a membership change, retrying transient errors for up to [`RETRY_TIMEOUT`].
async fn change_members(
    cluster: &Cluster,
    change: Change,
    actor: &str,
    reason: &str,
    identity: &Identity,
) -> Result<ChangeOutcome, Status> {
    let record = Record {
        description: change.to_string(),
        actor: Actor::parse(actor).map_err(from_invalid)?.to_string(),
        reason: Reason::parse(reason).map_err(from_invalid)?.to_string(),
        at_ms: wall_clock::now().as_millis(),
        identity: identity.to_string(),
        removed_replica: change.removed_replica().map(u64::from),
    };

    let started = Instant::now();
    loop {
        let error = match cluster
            .raft
            .change_members(change.clone(), record.clone())
            .await
        {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };

        let is_transient = matches!(
            error,
            ProposeError::Members(
                ChangeError::LosesQuorum { .. }
                    | ChangeError::Behind { .. }
                    | ChangeError::Unresponsive { .. }
                    | ChangeError::InProgress
            )
        );
        if !is_transient || started.elapsed() >= RETRY_TIMEOUT {
            return Err(error.into());
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn current_members(cluster: &Cluster) -> Option<Members> {
    let status = cluster.raft.status();
    let roles = &status.borrow().members.roles;
    Some(Members {
        voters: roles.voters.clone(),
        learners: roles.learners.clone(),
    })
}

async fn add(
    cluster: Arc<Cluster>,
    request: AddReplicaRequest,
    identity: Identity,
) -> Result<AddReplicaResponse, Status> {
    let (id, member) = identify_new_replica(&cluster, &request.address).await?;
    check_not_removed_since(&cluster, "add", id, request.started_at_revision).await?;

    let address = member.address.clone();
    let add = Change::Add { id, member };
    let outcome = change_members(&cluster, add, &request.actor, &request.reason, &identity).await?;
    Ok(AddReplicaResponse {
        id: id.0,
        address,
        changed: outcome == ChangeOutcome::Applied,
        members: current_members(&cluster),
    })
}

/// Identifies the replica at `address` and checks that it's eligible to join.
async fn identify_new_replica(
    cluster: &Cluster,
    address: &str,
) -> Result<(ReplicaId, Contact), Status> {
    let local = cluster.peers.local();
    let identify = |at: String| async move {
        let response = identify_at(
            &local.dialer,
            &at,
            ReplicaId::NONE,
            local.id,
            local.contact.disk_id,
        )
        .await;
        response.map_err(|error| {
            Status::failed_precondition(format!(
                "failed to reach a replica at {at}: {error}; start one there with an empty data \
                 directory and either --join or this cluster's --peers"
            ))
        })
    };

    let candidate = identify(address.to_owned()).await?;
    let id = ReplicaId(candidate.replica_id);
    if candidate.cluster_id != 0 && candidate.cluster_id != local.cluster_id {
        return Err(Status::failed_precondition(format!(
            "replica {id} at {address} belongs to another cluster ({:016x}); restart it with \
             --join and an empty data directory",
            candidate.cluster_id
        )));
    }

    let cluster_version = cluster.raft.registry().cluster_version();
    if candidate.cluster_version < cluster_version {
        return Err(Status::failed_precondition(format!(
            "replica {id} at {address} supports cluster versions up to {}, but the cluster is at \
             version {cluster_version}; upgrade it to the release shown by `trimtab cluster \
             status`",
            candidate.cluster_version
        )));
    }

    if !candidate.initial_members.is_empty() {
        return Err(Status::failed_precondition(format!(
            "replica {id} at {address} is waiting to create its own cluster with replicas {:?}. \
             If it only just started, retry the command. Otherwise, restart it with --join \
             instead of --peers",
            candidate.initial_members
        )));
    }

    // Peers will dial the advertised address rather than the one in the request, so verify that it
    // reaches the same replica.
    if candidate.address != address {
        let at_advertised = identify(candidate.address.clone()).await;
        if !at_advertised.is_ok_and(|response| response.disk_id == candidate.disk_id) {
            return Err(Status::failed_precondition(format!(
                "replica {id} at {address} is unreachable at its advertised address {}; set \
                 --advertise to an address that all replicas and callers can reach",
                candidate.address
            )));
        }
    }

    let member = Contact {
        address: candidate.address,
        disk_id: candidate.disk_id,
    };
    Ok((id, member))
}

async fn promote(
    cluster: Arc<Cluster>,
    request: PromoteReplicaRequest,
    identity: Identity,
) -> Result<PromoteReplicaResponse, Status> {
    let id = ReplicaId(request.id);
    let replacing = ReplicaId(request.replacing);
    check_not_removed_since(&cluster, "promote", id, request.started_at_revision).await?;
    check_not_superseded(&cluster, replacing, request.started_at_revision).await?;

    // The leader can't replace itself, so step down and let its successor make the change.
    if replacing == cluster.id && replacing != ReplicaId::NONE {
        return Err(step_down(&cluster).await);
    }

    let promotion = Change::Promote {
        id,
        replacing: ReplicaId::nonzero(request.replacing),
    };
    let outcome = change_members(
        &cluster,
        promotion,
        &request.actor,
        &request.reason,
        &identity,
    )
    .await?;
    Ok(PromoteReplicaResponse {
        id: request.id,
        changed: outcome == ChangeOutcome::Applied,
        members: current_members(&cluster),
    })
}

async fn remove(
    cluster: Arc<Cluster>,
    request: RemoveReplicaRequest,
    identity: Identity,
) -> Result<RemoveReplicaResponse, Status> {
    let id = ReplicaId(request.id);
    check_not_superseded(&cluster, id, request.started_at_revision).await?;

    // The leader can't remove itself, so step down and let its successor make the change. If the
    // leader is the only voter, there's no successor, and `change_members` rejects the removal.
    let is_last_voter = cluster.raft.status().borrow().members.voters().eq([id]);
    if id == cluster.id && !is_last_voter {
        return Err(step_down(&cluster).await);
    }

    let removal = Change::Remove {
        id,
        force: request.force,
    };
    let outcome = change_members(
        &cluster,
        removal,
        &request.actor,
        &request.reason,
        &identity,
    )
    .await?;
    Ok(RemoveReplicaResponse {
        id: request.id,
        changed: outcome == ChangeOutcome::Applied,
        members: current_members(&cluster),
    })
}

/// Rejects a request to remove member `id` if the cluster has changed since `started_at_revision`.
/// Otherwise, a delayed request could remove a member that has since been readmitted.
async fn check_not_superseded(
    cluster: &Cluster,
    id: ReplicaId,
    started_at_revision: Option<u64>,
) -> Result<(), Status> {
    let Some(started_at_revision) = started_at_revision else {
        return Ok(());
    };
    cluster.raft.operator_read_barrier().await?;

    let members = cluster.raft.status().borrow().members.clone();
    let registry = cluster.raft.registry();
    let has_changed = registry
        .cluster_changes()
        .any(|change| change.revision.0 > started_at_revision);
    if has_changed && members.membership.get(id).is_some() {
        let description = format!("remove replica {id}");
        return Err(ProposeError::Rejected(Rejection::Overtaken { description }).into());
    }
    Ok(())
}

/// Rejects a delayed request that would undo a later removal of replica `id`.
async fn check_not_removed_since(
    cluster: &Cluster,
    verb: &str,
    id: ReplicaId,
    started_at_revision: Option<u64>,
) -> Result<(), Status> {
    let Some(started_at_revision) = started_at_revision else {
        return Ok(());
    };
    cluster.raft.operator_read_barrier().await?;

    let registry = cluster.raft.registry();
    let was_removed = registry.cluster_changes().any(|change| {
        change.revision.0 > started_at_revision && change.removed_replica == Some(id)
    });
    if was_removed {
        let description = format!("{verb} replica {id}");
        return Err(ProposeError::Rejected(Rejection::Overtaken { description }).into());
    }
    Ok(())
}

/// Transfers leadership and returns a status that triggers a retry on the new leader.
async fn step_down(cluster: &Cluster) -> Status {
    match cluster.raft.transfer_leadership(None).await {
        Ok(leader) => Status::unavailable(format!(
            "replica {leader} is now the leader; retry the command"
        )),
        Err(error) => error.into(),
    }
}

async fn transfer_leadership(
    cluster: Arc<Cluster>,
    request: TransferLeadershipRequest,
) -> Result<TransferLeadershipResponse, Status> {
    let to = ReplicaId::nonzero(request.to);
    let leader_id = cluster.raft.transfer_leadership(to).await?;
    Ok(TransferLeadershipResponse {
        leader_id: leader_id.0,
    })
}
