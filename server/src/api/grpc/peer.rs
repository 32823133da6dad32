//! `trimtab.internal.v1.Peer`: requests from other replicas.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use trimtab_proto::SERVICES_PER_PAGE_MAX;
use trimtab_proto::internal::v1::install_snapshot_request::Part;
use trimtab_proto::internal::v1::peer_server::Peer;
use trimtab_proto::internal::v1::{
    AcksRequest, AcksResponse, AlarmsRequest, AlarmsResponse, ForwardKeepalivesRequest,
    ForwardKeepalivesResponse, IdentifyRequest, IdentifyResponse, InstallSnapshotRequest,
    InstallSnapshotResponse, ListOwnClientsRequest, ListOwnClientsResponse, LoadRequest,
    LoadResponse, PollRequest, PollResponse, RaftRequest, RaftResponse, ReplicaStatusRequest,
    ReplicaStatusResponse, ReportFailureRequest, ReportFailureResponse, RolloutCheckpointsRequest,
    RolloutCheckpointsResponse, Voter,
};
use trimtab_registry::cluster_version::SUPPORTED;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::limits::OPEN_ROLLOUTS_MAX;
use trimtab_registry::name::ServiceName;
use trimtab_registry::rejection::Invalid;

use crate::admin::alarms::{other_replicas, replica};
use crate::admin::cluster_status::own_status;
use crate::admin::{clients, rollouts};
use crate::auth::client_connection::ClientConnection;
use crate::convert;
use crate::net::connection_limit::ConnectionLimit;
use crate::raft::error::DeliverError;
use crate::raft::handle::sender::NamedSender;
use crate::raft::other_clusters::OtherMember;
use crate::raft::snapshot_receiver::SnapshotReceiver;
use crate::raft::storage::records::Identity;
use crate::replica::context::Context;
use crate::replica::errors::from_invalid;

#[derive(Debug)]
pub struct PeerService {
    context: Context,
    closing: CancellationToken,
    connection_limit: Arc<ConnectionLimit>,
}

impl PeerService {
    /// Creates the service. `closing` ends it later than the client services, because a leadership
    /// transfer needs it.
    pub(crate) fn new(
        context: Context,
        closing: CancellationToken,
        connection_limit: Arc<ConnectionLimit>,
    ) -> PeerService {
        PeerService {
            context,
            closing,
            connection_limit,
        }
    }

    fn check_cluster(&self, found: u64) -> Result<(), Status> {
        let expected = self.context.handle.cluster_id();
        if found == expected {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "replica {} belongs to cluster {expected:016x}, the sender to {found:016x}; \
             check which addresses the replicas were started with",
            self.context.id
        )))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn raft(
        &self,
        request: Request<Streaming<RaftRequest>>,
    ) -> Result<Response<RaftResponse>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let handle = &self.context.handle;
        let mut host = Some(client.address.ip());
        let mut named = NamedSender::default();
        let mut batches = request.into_inner();
        loop {
            let batch = tokio::select! {
                () = self.closing.cancelled() => return Err(Status::unavailable("the replica is stopping")),
                // The sender opens another stream.
                () = client.leaving.cancelled() => return Ok(Response::new(RaftResponse {})),
                batch = batches.message() => batch?,
            };
            let Some(batch) = batch else {
                return Ok(Response::new(RaftResponse {}));
            };
            client.require_replica(batch.from_replica)?;
            if batch.cluster_id == handle.cluster_id() {
                let sender = (batch.from_replica, batch.from_disk);
                let checked = handle.check_sender(sender, &mut named).await;
                checked.map_err(DeliverError::from)?;
            } else if let Some(member) = OtherMember::of(&batch) {
                self.context.other_clusters.member_sent(member);
            }
            handle.step(batch)?;
            if let Some(host) = host.take() {
                self.connection_limit.reserve_for_host(host);
            }
        }
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<InstallSnapshotRequest>>,
    ) -> Result<Response<InstallSnapshotResponse>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let mut parts = request.into_inner();
        let head = match parts.message().await?.and_then(|first| first.part) {
            Some(Part::Head(head)) => head,
            _ => {
                return Err(Status::invalid_argument(
                    "a snapshot must begin with its head",
                ));
            }
        };
        let handle = &self.context.handle;
        let from_disk = head.from_disk;
        let to = Identity {
            replica_id: head.to_replica,
            cluster_id: head.cluster_id,
            disk_id: head.to_disk,
        };
        let checked = handle.check_receiver(to);
        checked.map_err(DeliverError::from)?;
        let mut arriving = SnapshotReceiver::begin(head)?;
        while let Some(next) = parts.message().await? {
            match next.part {
                Some(Part::Chunk(chunk)) => arriving.push(&chunk)?,
                _ => return Err(Status::invalid_argument("a snapshot has one head")),
            }
        }
        let message = arriving.finish()?;
        client.require_replica(message.from)?;
        let (sender, mut named) = ((message.from, from_disk), NamedSender::default());
        let checked = handle.check_sender(sender, &mut named).await;
        checked.map_err(DeliverError::from)?;
        handle.install(from_disk, message).await?;
        Ok(Response::new(InstallSnapshotResponse {}))
    }

    async fn forward_keepalives(
        &self,
        request: Request<ForwardKeepalivesRequest>,
    ) -> Result<Response<ForwardKeepalivesResponse>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let request = request.into_inner();
        client.require_replica(request.from_replica)?;
        self.check_cluster(request.cluster_id)?;
        let renewed = lease_keys(&request.renewed)?;
        let broken = lease_keys(&request.broken)?;
        let lessor = &self.context.lessor;
        let via = request.from_replica;
        let handle = &self.context.handle;
        let Some(lost) = lessor.renew(handle, via, &renewed).await else {
            return Err(Status::unavailable(format!(
                "replica {} is not the leader, or cannot confirm it",
                self.context.id
            )));
        };
        lessor.lock().broken(via, &broken);
        Ok(Response::new(ForwardKeepalivesResponse {
            lost: lost.iter().map(convert::lease_ref).collect(),
        }))
    }

    async fn poll(&self, request: Request<PollRequest>) -> Result<Response<PollResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let is_stopping = self.context.stop.is_cancelled();
        Ok(Response::new(
            self.context.poller.answer(&request, is_stopping),
        ))
    }

    async fn acks(&self, request: Request<AcksRequest>) -> Result<Response<AcksResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let services = service_names(&request.services)?;
        if let Ok(service) = request.dependencies_of.parse() {
            return Ok(Response::new(AcksResponse {
                dependencies: self.context.callers.dependencies(&service),
                ..AcksResponse::default()
            }));
        }
        let collector = &self.context.ack_collector;
        Ok(Response::new(if request.route_revisions.is_empty() {
            collector.confirmed(&services, request.when_confirmed).await;
            collector.own_acks(&services).await
        } else {
            collector.own_counts(&services, &request.route_revisions)
        }))
    }

    async fn load(&self, request: Request<LoadRequest>) -> Result<Response<LoadResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let services = service_names(&request.services)?;
        let now = self.context.started.elapsed();
        let reports = &self.context.reports;
        Ok(Response::new(if request.all_groups {
            reports.active_groups(now)
        } else {
            reports.totals(now, &services, request.table())
        }))
    }

    async fn rollout_checkpoints(
        &self,
        request: Request<RolloutCheckpointsRequest>,
    ) -> Result<Response<RolloutCheckpointsResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let ids = &request.ids[..request.ids.len().min(OPEN_ROLLOUTS_MAX)];
        let checkpoints = rollouts::own_checkpoints(&self.context, ids);
        Ok(Response::new(RolloutCheckpointsResponse { checkpoints }))
    }

    async fn report_failure(
        &self,
        request: Request<ReportFailureRequest>,
    ) -> Result<Response<ReportFailureResponse>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let request = request.into_inner();
        client.require_replica(request.from_replica)?;
        self.check_cluster(request.cluster_id)?;
        self.context.poller.record_failure(request);
        Ok(Response::new(ReportFailureResponse {}))
    }

    async fn alarms(
        &self,
        request: Request<AlarmsRequest>,
    ) -> Result<Response<AlarmsResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let services = service_names(&request.services)?;
        let own = other_replicas::answer(&self.context, &services, request.with_certificates);
        Ok(Response::new(own))
    }

    async fn identify(
        &self,
        request: Request<IdentifyRequest>,
    ) -> Result<Response<IdentifyResponse>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let asker = request.into_inner();
        client.require_replica(asker.replica_id)?;
        let handle = &self.context.handle;
        let own = self.context.peers.own();
        let (members, applied_index) = {
            let status = handle.status();
            let status = status.borrow();
            (Arc::clone(&status.members), status.applied)
        };
        let membership = &members.membership;
        // Prefer the address in the log, on which the members agreed.
        let address = membership.get(own.id).map(|member| member.address.clone());
        let known = membership.get(asker.replica_id);
        let voters = members.roles.voters.iter().filter_map(|id| {
            let address = membership.get(*id)?.address.clone();
            let replica_id = *id;
            Some(Voter {
                replica_id,
                address,
            })
        });
        Ok(Response::new(IdentifyResponse {
            replica_id: own.id,
            disk_id: own.contact.disk_id,
            address: address.unwrap_or_else(|| own.contact.address.clone()),
            cluster_id: own.cluster_id,
            founders: Vec::new(),
            known_disk: known.map_or(0, |member| member.disk_id),
            removed: membership.was_removed(asker.disk_id),
            voters: voters.collect(),
            applied_index,
            cluster_version: SUPPORTED,
        }))
    }

    async fn list_own_clients(
        &self,
        request: Request<ListOwnClientsRequest>,
    ) -> Result<Response<ListOwnClientsResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let clients = clients::own(&self.context, request.plain_text_only);
        Ok(Response::new(clients))
    }

    async fn replica_status(
        &self,
        request: Request<ReplicaStatusRequest>,
    ) -> Result<Response<ReplicaStatusResponse>, Status> {
        self.check_cluster(request.into_inner().cluster_id)?;
        Ok(Response::new(ReplicaStatusResponse {
            status: Some(own_status(&self.context).await),
            alarms: replica::local(&self.context),
            leader_if_current: self.context.handle.leader_if_current(),
        }))
    }
}

fn service_names(names: &[String]) -> Result<Vec<ServiceName>, Status> {
    if names.len() > SERVICES_PER_PAGE_MAX as usize {
        let rule = format!("must be at most {SERVICES_PER_PAGE_MAX}");
        return Err(from_invalid(Invalid::new("services", names.len(), rule)));
    }
    let services = names.iter().map(|name| ServiceName::parse(name));
    services.collect::<Result<_, _>>().map_err(from_invalid)
}

fn lease_keys(leases: &[trimtab_proto::v1::LeaseRef]) -> Result<Vec<LeaseKey>, Status> {
    let keys = leases.iter().map(convert::lease_key);
    keys.collect::<Result<_, _>>().map_err(from_invalid)
}
