//! `trimtab.v1.Cluster`: status and membership of the replicas.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};
use trimtab_proto::v1::cluster_server::Cluster;
use trimtab_proto::v1::{
    AddReplicaRequest, AddReplicaResponse, GetReplicaIdRequest, GetReplicaIdResponse,
    ListClientsRequest, ListClientsResponse, ListRevokedRequest, ListRevokedResponse,
    PromoteReplicaRequest, PromoteReplicaResponse, RemoveReplicaRequest, RemoveReplicaResponse,
    ReplicaRole, ReplicaStatus, RevokeRequest, RevokeResponse, SaveSnapshotRequest, StatusRequest,
    StatusResponse, TransferLeadershipRequest, TransferLeadershipResponse,
};
use trimtab_tls::credentials;

use crate::admin::alarms::certificates;
use crate::admin::alarms::mass_expiry;
use crate::admin::clients;
use crate::admin::members::{self, Leader, run_on_leader};
use crate::admin::revocation;
use crate::admin::save_snapshot::{self, SAVES_MAX, SnapshotStream};
use crate::auth::client_connection::ClientConnection;
use crate::convert;
use crate::raft::status::{ConsensusStatus, Role};
use crate::replica::context::Context;
use crate::replica::quota;

/// A replica that is more entries behind than this has an alarm.
const LAG_ALARM_ENTRIES: u64 = 1_000;

/// Free disk space below which there is an alarm, or twice the size of a snapshot if that is
/// larger.
const DISK_ALARM_BYTES: u64 = 64 << 20;

/// An alarm is raised when less than a tenth of the connections is left.
const CONNECTIONS_LEFT_ALARM: u64 = 10;

#[derive(Debug)]
pub struct ClusterService {
    context: Context,
    saves: Arc<Semaphore>,
    process_id: u64,
}

impl ClusterService {
    pub fn new(context: Context) -> ClusterService {
        ClusterService {
            context,
            saves: Arc::new(Semaphore::new(SAVES_MAX)),
            process_id: rand::random(),
        }
    }
}

pub(crate) async fn own_status(context: &Context) -> ReplicaStatus {
    let status = context.handle.status().borrow().clone();
    let address = context.peers.own().contact.address.clone();
    let counts = context.handle.read(|registry| {
        let instances = registry.services().map(|service| service.instances().len());
        (registry.services().len(), instances.sum::<usize>())
    });
    let (services, instances) = counts.await.unwrap_or_default();
    let (leases, suspect) = context.lessor.lock().counts();
    let space = context.gauge.measure().await;
    let advertised = |listener: Option<SocketAddr>| {
        listener.map(|listener| advertised_address(listener, &address))
    };
    let (xds_address, dns_address) = (
        advertised(context.listeners.xds),
        advertised(context.listeners.dns),
    );
    ReplicaStatus {
        id: status.id,
        address,
        reachable: true,
        role: role(&status).into(),
        divergence: status.divergence_alarm().unwrap_or_default(),
        stuck_followers: status.stuck_followers,
        term: status.term,
        commit_index: status.commit,
        applied_index: status.applied,
        snapshot_index: status.snapshot_index,
        caught_up: status.caught_up,
        services: services as u32,
        instances: instances as u32,
        watchers: context.watchers.count() as u32,
        keepalive_streams: context.keepalives.stream_count() as u32,
        uptime: Some(convert::duration(context.started.elapsed())),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        error: status.fatal.unwrap_or_default(),
        halted: status.halted.unwrap_or_default(),
        leases: leases as u64,
        suspect: suspect as u64,
        mass_expiries: mass_expiry::own(context),
        snapshot_time: status.snapshot_time.map(Into::into),
        snapshot_bytes: status.snapshot_bytes,
        data_bytes: space.data_bytes,
        disk_free_bytes: space.free_bytes,
        is_learner: status.members.is_learner(status.id),
        xds_address: xds_address.unwrap_or_default(),
        dns_address: dns_address.unwrap_or_default(),
        connections: context.connection_limit.open() as u64,
        connections_max: context.connection_limit.max() as u64,
        unanswered_by: context.ack_collector.silent_members(),
        audit_problem: (context.connection_limit.audit().problem()).unwrap_or_default(),
        other_cluster: context.other_cluster_alarm().unwrap_or_default(),
        certificates: certificates::own(context),
        accepts_plain_text: context.accepts_plain_text,
    }
}

/// The address that others use for a listener. For `0.0.0.0` it has the advertised host.
fn advertised_address(listener: SocketAddr, advertised: &str) -> String {
    match advertised.rsplit_once(':') {
        Some((host, _)) if listener.ip().is_unspecified() => format!("{host}:{}", listener.port()),
        _ => listener.to_string(),
    }
}

fn role(status: &ConsensusStatus) -> ReplicaRole {
    match status.role {
        Role::Follower => ReplicaRole::Follower,
        Role::Candidate => ReplicaRole::Candidate,
        Role::Leader => ReplicaRole::Leader,
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(
        &self,
        _request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let context = &self.context;
        let possibly_stale = context.possibly_stale();
        let consensus = context.handle.status().borrow().clone();
        let others = context.peers.ids();
        let asked = others.iter().map(|id| async move {
            match context.peers.replica_status(*id).await {
                Ok(answer) => answer.status.unwrap_or_default(),
                Err(error) => ReplicaStatus {
                    id: *id,
                    error: error.to_string(),
                    ..ReplicaStatus::default()
                },
            }
        });
        let mut replicas = join_all(asked).await;
        for replica in &mut replicas {
            if let Some(address) = context.peers.address(replica.id) {
                replica.address = address;
            }
        }
        replicas.push(own_status(context).await);
        for replica in &mut replicas {
            replica.is_learner = consensus.members.is_learner(replica.id);
        }
        replicas.sort_by_key(|replica| replica.id);
        let other_leader = self_declared_leader(&replicas);
        let registry = context.handle.registry();
        Ok(Response::new(StatusResponse {
            leader_id: consensus.leader().or(other_leader).unwrap_or_default(),
            has_quorum: consensus.has_leader() || other_leader.is_some(),
            alarms: [
                alarms(&consensus, &replicas),
                certificates::alarms_of(&replicas, credentials::now()),
            ]
            .concat(),
            replicas,
            answered_by: context.id,
            possibly_stale,
            cluster_version: registry.cluster_version(),
            changes: registry
                .cluster_changes()
                .map(|change| convert::cluster_change(change))
                .collect(),
        }))
    }

    async fn get_replica_id(
        &self,
        _request: Request<GetReplicaIdRequest>,
    ) -> Result<Response<GetReplicaIdResponse>, Status> {
        Ok(Response::new(GetReplicaIdResponse {
            cluster_id: self.context.handle.cluster_id(),
            replica_id: self.context.id,
            process_id: self.process_id,
        }))
    }

    async fn list_clients(
        &self,
        request: Request<ListClientsRequest>,
    ) -> Result<Response<ListClientsResponse>, Status> {
        let plain_text_only = request.into_inner().plain_text_only;
        let clients = clients::of_all(&self.context, plain_text_only).await;
        Ok(Response::new(clients))
    }

    async fn add_replica(
        &self,
        request: Request<AddReplicaRequest>,
    ) -> Result<Response<AddReplicaResponse>, Status> {
        let forward =
            |mut leader: Leader, request| async move { leader.add_replica(request).await };
        run_on_leader(&self.context, request, members::add, forward).await
    }

    async fn promote_replica(
        &self,
        request: Request<PromoteReplicaRequest>,
    ) -> Result<Response<PromoteReplicaResponse>, Status> {
        let forward =
            |mut leader: Leader, request| async move { leader.promote_replica(request).await };
        run_on_leader(&self.context, request, members::promote, forward).await
    }

    async fn remove_replica(
        &self,
        request: Request<RemoveReplicaRequest>,
    ) -> Result<Response<RemoveReplicaResponse>, Status> {
        let forward =
            |mut leader: Leader, request| async move { leader.remove_replica(request).await };
        run_on_leader(&self.context, request, members::remove, forward).await
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        let forward =
            |mut leader: Leader, request| async move { leader.transfer_leadership(request).await };
        run_on_leader(
            &self.context,
            request,
            |context, request, _| members::transfer_leadership(context, request),
            forward,
        )
        .await
    }

    async fn revoke(
        &self,
        request: Request<RevokeRequest>,
    ) -> Result<Response<RevokeResponse>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let revoked = revocation::revoke(&self.context, &client, request.into_inner()).await?;
        Ok(Response::new(revoked))
    }

    async fn list_revoked(
        &self,
        _request: Request<ListRevokedRequest>,
    ) -> Result<Response<ListRevokedResponse>, Status> {
        Ok(Response::new(revocation::list(&self.context).await?))
    }

    type SaveSnapshotStream = SnapshotStream;

    async fn save_snapshot(
        &self,
        request: Request<SaveSnapshotRequest>,
    ) -> Result<Response<SnapshotStream>, Status> {
        let saved = save_snapshot::save(&self.context, &self.saves, request.into_inner()).await?;
        Ok(Response::new(saved))
    }
}

/// The replica that reports to be the leader, in the highest term.
fn self_declared_leader(replicas: &[ReplicaStatus]) -> Option<u64> {
    let leaders = replicas
        .iter()
        .filter(|replica| replica.role() == ReplicaRole::Leader);
    let newest = leaders.max_by_key(|replica| replica.term);
    newest.map(|replica| replica.id)
}

/// Alarms for replicas that answer here but do not reach other replicas that answer too.
fn broken_links(replicas: &[ReplicaStatus]) -> impl Iterator<Item = String> {
    let is_reached = |id: &u64| {
        replicas
            .iter()
            .any(|replica| replica.id == *id && replica.reachable)
    };
    replicas.iter().filter_map(move |replica| {
        let silent = replica.unanswered_by.iter().filter(|id| is_reached(id));
        let silent: Vec<String> = silent.map(ToString::to_string).collect();
        (!silent.is_empty()).then(|| {
            format!(
                "replica {} answers, but does not reach replica {}: look at the network from {} to \
                 there, and at the addresses and certificates of the replicas. Its log has the cause",
                replica.id,
                silent.join(", "),
                replica.address,
            )
        })
    })
}

/// Alarms, most severe first.
fn alarms(consensus: &ConsensusStatus, replicas: &[ReplicaStatus]) -> Vec<String> {
    let mut alarms = Vec::new();
    let other_leader = self_declared_leader(replicas);
    if let (None, Some(leader)) = (consensus.leader(), other_leader) {
        alarms.push(format!(
            "replica {} has no connection to the leader, replica {leader}: look at the network \
             between them",
            consensus.id
        ));
    } else if consensus.leader().is_none() {
        alarms.push(format!(
            "replica {} has no leader: no changes are possible until most of the {} replicas with \
             a vote reach each other",
            consensus.id,
            replicas
                .iter()
                .filter(|replica| !replica.is_learner)
                .count()
        ));
    }
    let newest = replicas.iter().map(|replica| replica.commit_index).max();
    let newest = newest.unwrap_or_default();
    for replica in replicas {
        let id = replica.id;
        if !replica.reachable {
            // The error names the replica and the address.
            alarms.push(replica.error.clone());
        } else if !replica.error.is_empty() {
            alarms.push(format!("replica {id} has stopped: {}", replica.error));
        } else if !replica.halted.is_empty() {
            alarms.push(format!("replica {id} is halted: {}", replica.halted));
        } else if let Some(leader) = replicas
            .iter()
            .find(|other| other.stuck_followers.contains(&id))
        {
            alarms.push(format!(
                "replica {id} makes no progress: it has stored no entry of the leader, replica {}, for 10 s or more, and may serve old routes. Look at its log, its disk and the network between the two",
                leader.id
            ));
        } else if !replica.caught_up {
            alarms.push(format!("replica {id} has not caught up since it started"));
        } else if newest.saturating_sub(replica.applied_index) > LAG_ALARM_ENTRIES {
            let behind = newest - replica.applied_index;
            alarms.push(format!("replica {id} is {behind} entries behind"));
        }
        if !replica.divergence.is_empty() {
            alarms.push(replica.divergence.clone());
        }
        if !replica.audit_problem.is_empty() {
            alarms.push(format!(
                "replica {id} cannot write its audit file, and changes continue: {}",
                replica.audit_problem
            ));
        }
        if !replica.other_cluster.is_empty() {
            alarms.push(replica.other_cluster.clone());
        }
        let needed = DISK_ALARM_BYTES.max(2 * replica.snapshot_bytes);
        if let Some(free) = replica.disk_free_bytes.filter(|free| *free < needed) {
            alarms.push(format!(
                "replica {id} has {} MiB left on the disk with its data: make room. When the disk is full, the replica halts",
                free >> 20
            ));
        }
        let (open, max) = (replica.connections, replica.connections_max);
        if open > max - max / CONNECTIONS_LEFT_ALARM {
            alarms.push(format!(
                "replica {id} has {open} of at most {max} connections, and refuses more: find the clients that open them, or raise its limit of open files"
            ));
        }
    }
    alarms.extend(quota::alarm(consensus.snapshot_bytes));
    alarms.extend(broken_links(replicas));
    alarms.extend(mass_expiry::alarms_of(replicas));
    alarms
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy(id: u64) -> ReplicaStatus {
        ReplicaStatus {
            id,
            reachable: true,
            caught_up: true,
            disk_free_bytes: Some(10 << 30),
            ..ReplicaStatus::default()
        }
    }

    fn alarms_with(leader_id: u64, replicas: &[ReplicaStatus]) -> Vec<String> {
        let consensus = ConsensusStatus {
            id: 1,
            role: Role::Follower,
            term: 2,
            leader_id,
            followers: Vec::new(),
            stuck_followers: Vec::new(),
            contradicted_by: None,
            leads_up_to_date: false,
            commit: 9,
            applied: 9,
            snapshot_index: 1,
            snapshot_bytes: 0,
            snapshot_time: None,
            caught_up: true,
            members: Default::default(),
            dropped_messages: 0,
            halted: None,
            was_stalled: false,
            removed: false,
            fatal: None,
        };
        alarms(&consensus, replicas)
    }

    #[test]
    fn listener_on_all_addresses_has_the_advertised_host() {
        let named = |listener: &str| {
            advertised_address(listener.parse().expect("an address"), "registry-1:7070")
        };
        assert_eq!(named("0.0.0.0:7080"), "registry-1:7080");
        assert_eq!(named("[::]:7080"), "registry-1:7080");
        assert_eq!(named("10.0.0.1:7080"), "10.0.0.1:7080");
    }

    #[test]
    fn failing_or_full_disk_raises_an_alarm() {
        assert_eq!(alarms_with(2, &[healthy(1), healthy(2)]), [""; 0]);
        let halted = ReplicaStatus {
            halted: "cannot write a round".to_owned(),
            ..healthy(2)
        };
        let found = alarms_with(3, &[healthy(1), halted]);
        assert_eq!(found, ["replica 2 is halted: cannot write a round"]);
        let short = |free, snapshot_bytes| ReplicaStatus {
            disk_free_bytes: free,
            snapshot_bytes,
            ..healthy(2)
        };
        for (free, snapshot) in [(Some(63 << 20), 0), (Some(199 << 20), 100 << 20)] {
            let found = alarms_with(2, &[short(free, snapshot)]);
            let left = format!("{} MiB left", free.unwrap_or_default() >> 20);
            assert!(found.len() == 1 && found[0].contains(&left), "{found:?}");
        }
        let enough = [short(None, 0), short(Some(64 << 20), 0)];
        assert_eq!(alarms_with(2, &enough), [""; 0]);
    }

    #[test]
    fn follower_without_progress_raises_an_alarm() {
        let leader = ReplicaStatus {
            stuck_followers: vec![3],
            ..healthy(2)
        };
        let found = alarms_with(2, &[healthy(1), leader, healthy(3)]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with("replica 3 makes no progress"));
    }

    #[test]
    fn leader_known_only_to_other_replicas_is_named() {
        let leader = ReplicaStatus {
            role: ReplicaRole::Leader.into(),
            ..healthy(2)
        };
        let found = alarms_with(0, &[healthy(1), leader]);
        let alarm = "replica 1 has no connection to the leader, replica 2: look at the network \
                     between them";
        assert_eq!(found, [alarm]);
        let found = alarms_with(0, &[healthy(1), healthy(2)]).concat();
        assert!(found.contains("replica 1 has no leader"), "{found}");
    }

    #[test]
    fn replica_that_does_not_reach_the_others_is_named() {
        let replica = |id, unanswered_by: &[u64]| ReplicaStatus {
            unanswered_by: unanswered_by.to_vec(),
            address: format!("registry-{id}:7070"),
            ..healthy(id)
        };
        let found = alarms_with(2, &[replica(1, &[]), replica(2, &[]), replica(3, &[1, 2])]);
        let alarm = "replica 3 answers, but does not reach replica 1, 2: look at the network from \
                     registry-3:7070 to there, and at the addresses and certificates of the replicas. \
                     Its log has the cause";
        assert_eq!(found, [alarm]);
        let dead = ReplicaStatus {
            error: "replica 3 cannot be reached".to_owned(),
            ..ReplicaStatus::default()
        };
        let found = alarms_with(2, &[replica(1, &[3]), replica(2, &[3]), dead]);
        assert_eq!(found, ["replica 3 cannot be reached"]);
    }

    #[test]
    fn alarm_before_a_replica_has_no_connections_left() {
        let with = |connections| ReplicaStatus {
            connections,
            connections_max: 1_000,
            ..healthy(2)
        };
        assert_eq!(alarms_with(2, &[with(900)]), [""; 0]);
        let found = alarms_with(2, &[with(901)]).concat();
        assert!(
            found.contains("replica 2 has 901 of at most 1000 connections"),
            "{found}"
        );
        let few = ReplicaStatus {
            connections_max: 48,
            ..with(40)
        };
        assert_eq!(alarms_with(2, &[few]), [""; 0], "five sixths");
    }
}
