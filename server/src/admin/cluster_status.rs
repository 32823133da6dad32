//! The status of this replica, and of all replicas.

use std::net::SocketAddr;

use futures_util::future::join_all;
use trimtab_proto::internal::v1::ReplicaStatusRequest;
use trimtab_proto::v1::{Alarm, GetReplicaIdResponse, ReplicaRole, ReplicaStatus, StatusResponse};

use crate::admin::Admin;
use crate::admin::alarms::cluster::{self, self_declared_leader};
use crate::admin::alarms::{self, mass_expiry, replica};
use crate::admin::{certificates, sources};
use crate::convert;
use crate::raft::status::{ConsensusStatus, Role};
use crate::raft::transport::query::SHORT_TIMEOUT;
use crate::replica::context::Context;

impl Admin {
    /// Asks all replicas for their status.
    pub(crate) async fn cluster_status(&self) -> StatusResponse {
        let context = &self.context;
        let possibly_stale = context.possibly_stale();
        let consensus = context.handle.status().borrow().clone();
        let others = context.peers.ids();
        let asked = others.iter().map(|id| async move {
            let (mut status, alarms) = match context
                .peers
                .ask(*id, SHORT_TIMEOUT, &ReplicaStatusRequest {})
                .await
            {
                Ok(answer) => (answer.status.unwrap_or_default(), answer.alarms),
                Err(error) => {
                    let unreachable = ReplicaStatus {
                        id: *id,
                        error: match failure_of(context, *id) {
                            Some(failure) => format!("{error}. Its last error: {failure}"),
                            None => error.to_string(),
                        },
                        ..ReplicaStatus::default()
                    };
                    (unreachable, Vec::new())
                }
            };
            if let Some(address) = context.peers.address(*id) {
                status.address = address;
            }
            (status, alarms)
        });
        let (mut replicas, of_others): (Vec<_>, Vec<_>) = join_all(asked).await.into_iter().unzip();
        replicas.push(own_status(context).await);
        let committed = replicas.iter().map(|replica| replica.commit_index).max();
        for replica in &mut replicas {
            replica.is_learner = consensus.members.is_learner(replica.id);
            if replica.reachable {
                replica.lag = committed.unwrap_or(0).saturating_sub(replica.applied_index);
            }
        }
        replicas.sort_by_key(|replica| replica.id);
        let mut alarms = alarms_of(context, &replicas);
        alarms.extend(of_others.into_iter().flatten());
        alarms::sort(&mut alarms);
        let other_leader = self_declared_leader(&replicas);
        let known_leader = consensus.leader().filter(|_| context.handle.can_serve());
        let registry = context.handle.registry();
        StatusResponse {
            leader_id: known_leader.or(other_leader).unwrap_or_default(),
            has_quorum: consensus.has_leader() || other_leader.is_some(),
            alarms,
            replicas,
            answered_by: context.id,
            possibly_stale,
            cluster_version: registry.cluster_version(),
            changes: registry
                .cluster_changes()
                .map(|change| convert::cluster_change(change))
                .collect(),
        }
    }

    /// Identifies this replica without asking another one.
    pub(crate) fn get_replica_id(&self) -> GetReplicaIdResponse {
        GetReplicaIdResponse {
            cluster_id: self.context.handle.cluster_id(),
            replica_id: self.context.id,
            process_id: self.process_id,
        }
    }
}

/// The alarms that follow from the status of these replicas, and the local ones of this replica.
pub(crate) fn alarms_of(context: &Context, replicas: &[ReplicaStatus]) -> Vec<Alarm> {
    let consensus = context.handle.status().borrow().clone();
    let mut alarms = cluster::alarms(&consensus, replicas, context.now_ms());
    alarms.extend(replica::local(context));
    alarms
}

/// The status of this replica.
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
    let (xds_address, dns_address, http_address) = (
        advertised(context.listeners.xds),
        advertised(context.listeners.dns),
        advertised(context.listeners.http),
    );
    ReplicaStatus {
        id: status.id,
        address,
        reachable: true,
        role: role(&status, context.handle.can_serve()).into(),
        sources: sources::statuses(context, |_| true),
        stuck_followers: status.stuck_followers,
        term: status.term,
        commit_index: status.commit,
        applied_index: status.applied,
        lag: status.commit.saturating_sub(status.applied),
        snapshot_index: status.snapshot_index,
        caught_up: status.caught_up,
        services: services as u32,
        instances: instances as u32,
        callers: context.callers.count() as u32,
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
        http_address: http_address.unwrap_or_default(),
        connections: context.connections.count() as u64,
        connections_max: context.connections_max as u64,
        unanswered_by: silent_members(context),
        audit_problem: context.audit.problem().unwrap_or_default(),
        certificates: certificates::status(context),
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

fn role(status: &ConsensusStatus, can_serve: bool) -> ReplicaRole {
    match status.role {
        Role::Follower => ReplicaRole::Follower,
        Role::Candidate => ReplicaRole::Candidate,
        Role::Leader if can_serve => ReplicaRole::Leader,
        // Its Raft thread has not noticed the next leader.
        Role::Leader => ReplicaRole::Follower,
    }
}

/// The error with which a member has stopped, unless it has run since.
fn failure_of(context: &Context, id: u64) -> Option<String> {
    let failure = context.peers.table().borrow().get(&id)?.failure.clone();
    failure.map(|failure| failure.error)
}

/// The members that have not answered a heartbeat for five seconds.
fn silent_members(context: &Context) -> Vec<u64> {
    const SILENT_AFTER: std::time::Duration = std::time::Duration::from_secs(5);
    let table = context.peers.table().borrow().clone();
    let silent = table
        .iter()
        .filter(|(_, peer)| peer.answered_at.elapsed() >= SILENT_AFTER);
    silent.map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_on_all_addresses_has_the_advertised_host() {
        let named = |listener: &str| {
            advertised_address(listener.parse().expect("an address"), "registry-1:7070")
        };
        assert_eq!(named("0.0.0.0:7080"), "registry-1:7080");
        assert_eq!(named("[::]:7080"), "registry-1:7080");
        assert_eq!(named("10.0.0.1:7080"), "10.0.0.1:7080");
    }
}
