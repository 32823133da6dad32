//! Reports the status of this replica and the cluster.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use trimtab_proto::internal::v1::ReplicaStatusRequest;
use trimtab_proto::v1::{Alarm, GetReplicaIdResponse, ReplicaRole, ReplicaStatus, StatusResponse};
use trimtab_registry::replica::ReplicaId;

use crate::convert;
use crate::monitor::Monitor;
use crate::monitor::alarms::cluster::{self, self_declared_leader};
use crate::monitor::alarms::{self, mass_expiry, replica};
use crate::monitor::certificates;
use crate::monitor::sources;
use crate::raft::status::{ConsensusStatus, Role};
use crate::raft::transport::query::SHORT_TIMEOUT;
use crate::wall_clock;

const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(5);

impl Monitor {
    /// Collects the status and alarms of every replica.
    pub(crate) async fn cluster_status(&self) -> StatusResponse {
        let possibly_stale = self.cluster.possibly_stale();
        let consensus = self.cluster.raft.status().borrow().clone();

        let peer_ids = self.cluster.peers.ids();
        let requests = peer_ids.iter().map(|id| self.peer_status(*id));
        let (mut replicas, peer_alarms): (Vec<_>, Vec<_>) =
            join_all(requests).await.into_iter().unzip();
        replicas.push(local_status(self).await);

        let committed = replicas.iter().map(|replica| replica.commit_index).max();
        for replica in &mut replicas {
            replica.is_learner = consensus.members.is_learner(ReplicaId(replica.id));
            if replica.reachable {
                replica.lag = committed.unwrap_or(0).saturating_sub(replica.applied_index);
            }
        }
        replicas.sort_by_key(|replica| replica.id);

        let mut alarms = collect_alarms(self, &replicas);
        alarms.extend(peer_alarms.into_iter().flatten());
        alarms::sort(&mut alarms);

        let declared_leader = self_declared_leader(&replicas);
        let raft_leader = if self.cluster.raft.can_serve() {
            consensus.leader()
        } else {
            None
        };
        let registry = self.cluster.raft.registry();
        StatusResponse {
            leader_id: raft_leader.or(declared_leader).unwrap_or_default().0,
            has_quorum: consensus.has_leader() || declared_leader.is_some(),
            alarms,
            replicas,
            served_by: self.cluster.id.0,
            possibly_stale,
            cluster_version: registry.cluster_version(),
            changes: registry
                .cluster_changes()
                .map(|change| convert::cluster_change(change))
                .collect(),
        }
    }

    /// Fetches a peer's status and local alarms.
    async fn peer_status(&self, id: ReplicaId) -> (ReplicaStatus, Vec<Alarm>) {
        let peers = &self.cluster.peers;
        let (mut status, alarms) = match peers
            .query(id, SHORT_TIMEOUT, &ReplicaStatusRequest {})
            .await
        {
            Ok(response) => (response.status.unwrap_or_default(), response.alarms),
            Err(error) => {
                let error = match peer_failure(self, id) {
                    Some(failure) => format!("{error}; last reported error: {failure}"),
                    None => error.to_string(),
                };
                let unreachable = ReplicaStatus {
                    id: id.0,
                    error,
                    ..ReplicaStatus::default()
                };
                (unreachable, Vec::new())
            }
        };

        if let Some(address) = peers.address(id) {
            status.address = address;
        }
        (status, alarms)
    }

    /// Returns this replica's IDs without contacting any peers.
    pub(crate) fn get_replica_id(&self) -> GetReplicaIdResponse {
        GetReplicaIdResponse {
            cluster_id: self.cluster.raft.cluster_id(),
            replica_id: self.cluster.id.0,
            process_id: self.process_id,
        }
    }
}

/// Returns the alarms derived from `replicas`, plus this replica's local alarms.
pub(crate) fn collect_alarms(monitor: &Monitor, replicas: &[ReplicaStatus]) -> Vec<Alarm> {
    let consensus = monitor.cluster.raft.status().borrow().clone();
    let mut alarms = cluster::alarms(&consensus, replicas, wall_clock::now());
    alarms.extend(replica::local(monitor));
    alarms
}

/// Returns this replica's status.
pub(crate) async fn local_status(monitor: &Monitor) -> ReplicaStatus {
    let status = monitor.cluster.raft.status().borrow().clone();
    let address = monitor.cluster.peers.local().contact.address.clone();
    let counts = monitor.cluster.raft.read(|registry| {
        let instances = registry.services().map(|service| service.instances().len());
        (registry.services().len(), instances.sum::<usize>())
    });
    let (services, instances) = counts.await.unwrap_or_default();
    let (leases, suspect) = {
        let lessor = monitor.instances.lessor.lock();
        (lessor.lease_count(), lessor.suspect_count())
    };
    let space = monitor.cluster.disk.measure().await;

    let advertised = |listener: Option<SocketAddr>| {
        listener.map(|listener| advertised_address(listener, &address))
    };
    let xds_address = advertised(monitor.net.listeners.xds);
    let dns_address = advertised(monitor.net.listeners.dns);
    let http_address = advertised(monitor.net.listeners.http);

    ReplicaStatus {
        id: status.id.0,
        address,
        reachable: true,
        role: role(&status, monitor.cluster.raft.can_serve()).into(),
        sources: sources::statuses(monitor, |_| true),
        has_webhook: monitor.webhook.is_some(),
        stuck_followers: status.stuck_followers.into_iter().map(u64::from).collect(),
        term: status.term,
        commit_index: status.commit,
        applied_index: status.applied,
        lag: status.commit.saturating_sub(status.applied),
        snapshot_index: status.snapshot_index,
        caught_up: status.caught_up,
        services: services as u32,
        instances: instances as u32,
        callers: monitor.callers.connected.count() as u32,
        keepalive_streams: monitor.instances.keepalives.stream_count() as u32,
        uptime: Some(convert::duration(monitor.cluster.started.elapsed())),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        error: status.fatal.unwrap_or_default(),
        halted: status.halted.unwrap_or_default(),
        leases: leases as u64,
        suspect: suspect as u64,
        mass_expiries: mass_expiry::delayed_removals(monitor),
        snapshot_time: status.snapshot_time.map(Into::into),
        snapshot_bytes: status.snapshot_bytes,
        data_bytes: space.data_bytes,
        disk_free_bytes: space.free_bytes,
        is_learner: status.members.is_learner(status.id),
        xds_address: xds_address.unwrap_or_default(),
        dns_address: dns_address.unwrap_or_default(),
        http_address: http_address.unwrap_or_default(),
        connections: monitor.net.connections.count() as u64,
        connections_max: monitor.net.limit.max() as u64,
        unresponsive_peers: unresponsive_peers(monitor),
        audit_error: monitor.net.audit.problem().unwrap_or_default(),
        certificates: certificates::status(monitor),
        accepts_plaintext: monitor.net.accepts_plaintext,
    }
}

/// Returns the address at which clients reach `listener`. A wildcard IP such as `0.0.0.0` is
/// replaced with the host from `advertised`.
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
        // A leader that can't serve may have been deposed without noticing, so report it as a
        // follower.
        Role::Leader => ReplicaRole::Follower,
    }
}

/// Returns the fatal error that stopped a peer, or `None` if there was no error or the peer has
/// since restarted.
fn peer_failure(monitor: &Monitor, id: ReplicaId) -> Option<String> {
    let failure = monitor
        .cluster
        .peers
        .table()
        .borrow()
        .get(&id)?
        .failure
        .clone();
    failure.map(|failure| failure.error)
}

/// Returns the peers that haven't responded to a heartbeat for [`UNRESPONSIVE_AFTER`].
fn unresponsive_peers(monitor: &Monitor) -> Vec<u64> {
    let table = monitor.cluster.peers.table().borrow().clone();
    let unresponsive = table
        .iter()
        .filter(|(_, peer)| peer.last_response_at.elapsed() >= UNRESPONSIVE_AFTER);
    unresponsive.map(|(id, _)| id.0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_listener_uses_advertised_host() {
        let named = |listener: &str| {
            advertised_address(listener.parse().expect("an address"), "registry-1:7070")
        };
        assert_eq!(named("0.0.0.0:7080"), "registry-1:7080");
        assert_eq!(named("[::]:7080"), "registry-1:7080");
        assert_eq!(named("10.0.0.1:7080"), "10.0.0.1:7080");
    }
}
