//! `trimtab.internal.v1.Peer`: requests from other replicas.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use trimtab_proto::SERVICES_PER_PAGE_MAX;
use trimtab_proto::internal::v1::install_snapshot_request::Part;
use trimtab_proto::internal::v1::peer_server::Peer;
use trimtab_proto::internal::v1::query_request::Query;
use trimtab_proto::internal::v1::query_response::Answer;
use trimtab_proto::internal::v1::{
    AcksRequest, AcksResponse, ForwardKeepalivesRequest, ForwardKeepalivesResponse,
    HeartbeatRequest, HeartbeatResponse, IdentifyRequest, IdentifyResponse, InstallSnapshotRequest,
    InstallSnapshotResponse, QueryRequest, QueryResponse, RaftRequest, RaftResponse,
    ReplicaStatusResponse, RolloutCheckpointsResponse, Voter,
};
use trimtab_registry::cluster_version::SUPPORTED;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::limits::ANALYZED_ROLLOUTS_MAX;
use trimtab_registry::name::ServiceName;
use trimtab_registry::rejection::Invalid;
use trimtab_registry::replica::ReplicaId;

use crate::api::Components;
use crate::auth::client_connection::ClientConnection;
use crate::convert;
use crate::errors::from_invalid;
use crate::monitor::alarms::{other_replicas, replica};
use crate::monitor::clients;
use crate::monitor::cluster_status::local_status;
use crate::monitor::rollouts;
use crate::net::connection_limit::ConnectionLimit;
use crate::raft::error::DeliverError;
use crate::raft::handle::sender::{SenderId, VerifiedSender};
use crate::raft::other_clusters::OtherMember;
use crate::raft::snapshot_receiver::SnapshotReceiver;
use crate::raft::storage::records::Identity;

#[derive(Debug)]
pub struct PeerService {
    components: Components,
    closing: CancellationToken,
    connection_limit: Arc<ConnectionLimit>,
}

impl PeerService {
    /// Creates the peer service. Don't cancel `closing` until the client-facing services have
    /// stopped, because a replica that is shutting down uses the peer service to transfer
    /// leadership.
    pub(crate) fn new(
        components: Components,
        closing: CancellationToken,
        connection_limit: Arc<ConnectionLimit>,
    ) -> PeerService {
        PeerService {
            components,
            closing,
            connection_limit,
        }
    }

    async fn handle_query(&self, query: Query) -> Result<Answer, Status> {
        let components = &self.components;
        Ok(match query {
            Query::Acks(request) => Answer::Acks(self.acks(request).await?),
            Query::Load(request) => {
                let now = components.cluster.started.elapsed();
                let services = parse_service_names(&request.services)?;
                let reports = &components.callers.reports;
                let load = if request.all_dependencies {
                    reports.all_dependencies(now)
                } else if request.all_groups {
                    reports
                        .active_groups(now, Duration::from_millis(request.instance_window_millis))
                } else {
                    reports.totals(now, &services, request.table())
                };
                Answer::Load(load)
            }
            Query::Alarms(request) => {
                let services = parse_service_names(&request.services)?;
                Answer::Alarms(other_replicas::local_alarms(
                    &components.monitor,
                    &services,
                    request.with_certificates,
                ))
            }
            Query::Checkpoints(request) => {
                let ids = &request.ids[..request.ids.len().min(ANALYZED_ROLLOUTS_MAX)];
                let checkpoints = rollouts::local_checkpoints(&components.monitor, ids);
                Answer::Checkpoints(RolloutCheckpointsResponse { checkpoints })
            }
            Query::Status(_) => Answer::Status(ReplicaStatusResponse {
                status: Some(local_status(&components.monitor).await),
                alarms: replica::local(&components.monitor),
            }),
            Query::Clients(request) => {
                Answer::Clients(clients::list_local(&components.monitor, request))
            }
        })
    }

    async fn acks(&self, request: AcksRequest) -> Result<AcksResponse, Status> {
        let services = parse_service_names(&request.services)?;
        let collector = &self.components.callers.ack_collector;
        if !request.route_revisions.is_empty() {
            return Ok(collector.local_counts(&services, &request.route_revisions));
        }

        collector
            .wait_for_local_acks(&services, request.when_confirmed)
            .await;
        Ok(collector.local_acks(&services).await)
    }

    fn check_cluster(&self, sender_cluster: u64) -> Result<(), Status> {
        let expected = self.components.cluster.raft.cluster_id();
        if sender_cluster == expected {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "cluster ID mismatch: replica {} belongs to cluster {expected:016x}, but the sender \
             belongs to {sender_cluster:016x}; check the replicas' peer addresses",
            self.components.cluster.id
        )))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn raft(
        &self,
        request: Request<Streaming<RaftRequest>>,
    ) -> Result<Response<RaftResponse>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let handle = &self.components.cluster.raft;
        let mut host = Some(client.address.ip());
        let mut verified_sender = VerifiedSender::default();
        let mut batches = request.into_inner();

        loop {
            let batch = tokio::select! {
                () = self.closing.cancelled() => return Err(Status::unavailable("replica is shutting down")),
                // This connection is closing. End the stream cleanly so that the sender reconnects.
                () = client.shutdown.cancelled() => return Ok(Response::new(RaftResponse {})),
                batch = batches.message() => batch?,
            };
            let Some(batch) = batch else {
                return Ok(Response::new(RaftResponse {}));
            };

            client.require_replica(ReplicaId(batch.from_replica))?;
            if batch.cluster_id == handle.cluster_id() {
                let sender = SenderId {
                    id: ReplicaId(batch.from_replica),
                    disk_id: batch.from_disk,
                };
                handle
                    .check_sender(sender, &mut verified_sender)
                    .await
                    .map_err(DeliverError::from)?;
            } else if let Some(member) = OtherMember::from_request(&batch) {
                self.components.cluster.other_clusters.record_member(member);
            }

            handle.step(batch)?;
            // Reserve connection slots for the sender's host once its first batch is accepted.
            if let Some(host) = host.take() {
                self.connection_limit.reserve_for_host(host);
            }
        }
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<InstallSnapshotRequest>>,
    ) -> Result<Response<InstallSnapshotResponse>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let mut messages = request.into_inner();
        let head = match messages.message().await?.and_then(|first| first.part) {
            Some(Part::Head(head)) => head,
            _ => {
                return Err(Status::invalid_argument(
                    "snapshot stream must start with a header",
                ));
            }
        };

        let handle = &self.components.cluster.raft;
        let from_disk = head.from_disk;
        let recipient = Identity {
            replica_id: head.to_replica,
            cluster_id: head.cluster_id,
            disk_id: head.to_disk,
        };
        handle
            .check_receiver(recipient)
            .map_err(DeliverError::from)?;

        let mut receiver = SnapshotReceiver::new(head)?;
        while let Some(next) = messages.message().await? {
            match next.part {
                Some(Part::Chunk(chunk)) => receiver.push(&chunk)?,
                _ => {
                    return Err(Status::invalid_argument(
                        "expected a snapshot chunk after the header",
                    ));
                }
            }
        }

        let message = receiver.finish()?;
        client.require_replica(ReplicaId(message.from))?;
        let sender = SenderId {
            id: ReplicaId(message.from),
            disk_id: from_disk,
        };
        let mut verified_sender = VerifiedSender::default();
        handle
            .check_sender(sender, &mut verified_sender)
            .await
            .map_err(DeliverError::from)?;

        handle.install(from_disk, message).await?;
        Ok(Response::new(InstallSnapshotResponse {}))
    }

    async fn forward_keepalives(
        &self,
        request: Request<ForwardKeepalivesRequest>,
    ) -> Result<Response<ForwardKeepalivesResponse>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let request = request.into_inner();
        client.require_replica(ReplicaId(request.from_replica))?;
        self.check_cluster(request.cluster_id)?;

        let renewed = parse_lease_keys(&request.renewed)?;
        let broken = parse_lease_keys(&request.broken)?;

        let lessor = &self.components.instances.lessor;
        let via = ReplicaId(request.from_replica);
        let handle = &self.components.cluster.raft;
        let Some(lost) = lessor.renew(handle, via, &renewed).await else {
            return Err(Status::unavailable(format!(
                "replica {} is not the leader or could not confirm its leadership",
                self.components.cluster.id
            )));
        };

        lessor.lock().on_stream_closed(via, &broken);
        Ok(Response::new(ForwardKeepalivesResponse {
            lost: lost.iter().map(convert::lease_ref).collect(),
        }))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let mut request = request.into_inner();
        let components = &self.components;
        client.require_replica(ReplicaId(request.from_replica))?;
        self.check_cluster(request.cluster_id)?;

        if let Some(failure) = request.failure.take() {
            components
                .cluster
                .peers
                .record_failure(ReplicaId(request.from_replica), failure);
        }

        Ok(Response::new(HeartbeatResponse {
            is_stopping: components.cluster.stop.is_cancelled(),
            leader_if_current: components.cluster.raft.leader_if_current().map(u64::from),
            cluster_version: SUPPORTED,
            outcome_hashes: components
                .cluster
                .raft
                .registry()
                .outcome_hashes()
                .map(|entry| (entry.index, entry.hash))
                .into(),
            ..components.callers.poller.handle_heartbeat(&request)
        }))
    }

    async fn query(
        &self,
        request: Request<QueryRequest>,
    ) -> Result<Response<QueryResponse>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let unknown = || Status::unimplemented("query is not supported by this version");
        let answer = self
            .handle_query(request.query.ok_or_else(unknown)?)
            .await?;
        Ok(Response::new(QueryResponse {
            answer: Some(answer),
        }))
    }

    async fn identify(
        &self,
        request: Request<IdentifyRequest>,
    ) -> Result<Response<IdentifyResponse>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let requester = request.into_inner();
        client.require_replica(ReplicaId(requester.replica_id))?;

        let handle = &self.components.cluster.raft;
        let local = self.components.cluster.peers.local();
        let (members, applied_index) = {
            let status = handle.status();
            let status = status.borrow();
            (Arc::clone(&status.members), status.applied)
        };
        let membership = &members.membership;
        // Prefer the committed address, which all members agree on.
        let address = membership
            .get(local.id)
            .map(|member| member.address.clone());
        let requesting_member = membership.get(ReplicaId(requester.replica_id));
        let voters = members.roles.voters.iter().filter_map(|id| {
            let address = membership.get(ReplicaId(*id))?.address.clone();
            let replica_id = *id;
            Some(Voter {
                replica_id,
                address,
            })
        });

        Ok(Response::new(IdentifyResponse {
            replica_id: local.id.0,
            disk_id: local.contact.disk_id,
            address: address.unwrap_or_else(|| local.contact.address.clone()),
            cluster_id: local.cluster_id,
            initial_members: Vec::new(),
            known_disk: requesting_member.map_or(0, |member| member.disk_id),
            removed: membership.was_removed(requester.disk_id),
            voters: voters.collect(),
            applied_index,
            cluster_version: SUPPORTED,
        }))
    }
}

fn parse_service_names(names: &[String]) -> Result<Vec<ServiceName>, Status> {
    if names.len() > SERVICES_PER_PAGE_MAX as usize {
        let rule = format!("must be at most {SERVICES_PER_PAGE_MAX}");
        return Err(from_invalid(Invalid::new("services", names.len(), rule)));
    }
    let services = names.iter().map(|name| ServiceName::parse(name));
    services.collect::<Result<_, _>>().map_err(from_invalid)
}

fn parse_lease_keys(leases: &[trimtab_proto::v1::LeaseRef]) -> Result<Vec<LeaseKey>, Status> {
    let keys = leases.iter().map(convert::parse_lease_key);
    keys.collect::<Result<_, _>>().map_err(from_invalid)
}
