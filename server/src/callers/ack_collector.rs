//! Collects caller acks from all replicas.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use tokio::time::{Instant, timeout};
use trimtab_proto::internal::v1::{AcksRequest, AcksResponse, CallerAck, CallerCount};
use trimtab_registry::name::ServiceName;
use trimtab_registry::replica::ReplicaId;

use crate::callers::cluster_acks::ClusterAcks;
use crate::callers::connected::ConnectedCallers;
use crate::callers::poller::Poller;
use crate::callers::views::encoded_view::ack_after;
use crate::callers::wait_after_loss::Loss;
use crate::long_work;
use crate::raft::transport::Peers;
use crate::raft::transport::query::QUERY_TIMEOUT;

/// How long a replica waits for outstanding acks before responding with what it has. Replicas with
/// many callers wait longer.
pub const ACK_WAIT_TIMEOUT: Duration = Duration::from_millis(100);

/// An ack list with at least this many entries takes tens of milliseconds to build.
const LARGE_LIST_THRESHOLD: usize = 50_000;

/// A revision to pass when no wait is wanted. Every caller counts as having acknowledged it.
const NO_WAIT: u64 = 0;

#[derive(Debug)]
pub struct AckCollector {
    started: Instant,
    callers: Arc<ConnectedCallers>,
    poller: Arc<Poller>,
    peers: Peers,
    /// Ensures that only one large ack list is built at a time. Building a list can't be canceled,
    /// ties up a thread and may use hundreds of megabytes.
    large_list_lock: tokio::sync::Mutex<()>,
}

impl AckCollector {
    pub fn new(
        started: Instant,
        callers: Arc<ConnectedCallers>,
        poller: Arc<Poller>,
        peers: Peers,
    ) -> AckCollector {
        AckCollector {
            started,
            callers,
            poller,
            peers,
            large_list_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Collects acks and in-flight request counts from all replicas.
    pub async fn collect(&self, services: &[ServiceName]) -> ClusterAcks {
        self.collect_after_acks(services, NO_WAIT).await
    }

    /// Collects acks after each replica has briefly waited for its callers to acknowledge
    /// `revision`. See [`AckCollector::wait_for_local_acks`].
    pub async fn collect_after_acks(&self, services: &[ServiceName], revision: u64) -> ClusterAcks {
        let responses = self.query_peers(services, revision, Vec::new());
        let ((), responses) = join(self.wait_for_local_acks(services, revision), responses).await;
        let local = self.local_acks(services).await;

        let ack_count: usize = responses
            .iter()
            .flat_map(|(_, response)| response)
            .chain([&local])
            .map(|response| response.acks.len())
            .sum();
        let is_large = ack_count >= LARGE_LIST_THRESHOLD;
        long_work::run_maybe_long(is_large, || self.merge(local, responses))
    }

    /// Collects caller counts, without individual acks, from all replicas. `revisions` contains
    /// each service's route revision.
    pub async fn count(&self, services: &[ServiceName], revisions: Vec<u64>) -> ClusterAcks {
        let responses = self.query_peers(services, NO_WAIT, revisions.clone()).await;
        self.merge(self.local_counts(services, &revisions), responses)
    }

    async fn query_peers(
        &self,
        services: &[ServiceName],
        when_confirmed: u64,
        route_revisions: Vec<u64>,
    ) -> Vec<(ReplicaId, Option<AcksResponse>)> {
        let request = AcksRequest {
            services: services.iter().map(ToString::to_string).collect(),
            when_confirmed,
            route_revisions,
        };

        let mut removed_peers = self.poller.running_peers();
        let mut responses = self.peers.query_all(QUERY_TIMEOUT, &request).await;

        // Treat replicas that were just removed from the cluster as unresponsive, so that commands
        // still wait for their callers. Otherwise those callers would be missed: a removed replica
        // is no longer queried, and the poller won't record its callers as lost until the next
        // poll.
        removed_peers.retain(|replica| responses.iter().all(|(queried, _)| queried != replica));
        responses.extend(removed_peers.into_iter().map(|replica| (replica, None)));
        responses
    }

    fn merge(
        &self,
        local: AcksResponse,
        responses: Vec<(ReplicaId, Option<AcksResponse>)>,
    ) -> ClusterAcks {
        let mut cluster = ClusterAcks::default();
        cluster.add_response(self.peers.local().id, local);
        for (replica, response) in responses {
            match response {
                Some(response) => cluster.add_response(replica, response),
                None => cluster.add_outage(self.poller.outage(replica)),
            }
        }
        cluster
    }

    /// Returns this replica's acks and in-flight request counts.
    pub async fn local_acks(&self, services: &[ServiceName]) -> AcksResponse {
        let build_response = || {
            let now = self.started.elapsed();
            let replica = self.peers.local().id;

            // Read the losses and connection counts before the acks. Otherwise, a caller that
            // reconnected between the two reads would count as connected but be missing from the
            // ack list.
            let response = self.local_losses(services);
            let acks = services
                .iter()
                .flat_map(|service| self.callers.service_acks(now, service))
                .map(|ack| CallerAck {
                    replica: replica.0,
                    ..ack
                })
                .collect();
            let in_flight = services
                .iter()
                .flat_map(|service| self.callers.in_flight(now, service))
                .collect();
            AcksResponse {
                acks,
                in_flight,
                ..response
            }
        };

        if services.len() * self.callers.count() < LARGE_LIST_THRESHOLD {
            return build_response();
        }
        let _permit = self.large_list_lock.lock().await;
        long_work::run(build_response)
    }

    /// Counts each service's callers on this replica, and how many of them have acknowledged the
    /// corresponding entry in `revisions`.
    pub fn local_counts(&self, services: &[ServiceName], revisions: &[u64]) -> AcksResponse {
        let now = self.started.elapsed();
        let response = self.local_losses(services);
        let counts = services.iter().zip(revisions).map(|(service, revision)| {
            let count = self.callers.count_acks(now, service, *revision);
            CallerCount {
                service: service.to_string(),
                callers: count.callers as u32,
                confirmed: count.confirmed as u32,
                rejecting: count.rejecting as u32,
                lowest_behind: count.lowest_behind,
            }
        });
        AcksResponse {
            counts: counts.collect(),
            ..response
        }
    }

    /// Builds the response fields used to detect missing callers.
    fn local_losses(&self, services: &[ServiceName]) -> AcksResponse {
        let filter_to_services = |loss: Loss| Loss {
            expected: loss.expected.for_services(services),
            ..loss
        };
        let losses = self.poller.losses().into_iter().map(filter_to_services);
        let connected = self.callers.counts();
        AcksResponse {
            losses: losses.map(|loss| (&loss).into()).collect(),
            connected: connected.for_services(services).to_messages(),
            members: self.peers.ids().into_iter().map(u64::from).collect(),
            ..AcksResponse::default()
        }
    }

    /// Waits for this replica's callers to acknowledge `revision`.
    ///
    /// An ack response lists every caller, which makes it more expensive than sending the update
    /// itself. Waiting avoids building a response that would just have to be requested again. The
    /// wait ends after [`ACK_WAIT_TIMEOUT`], plus an allowance for ack delay that grows with the
    /// number of callers.
    pub async fn wait_for_local_acks(&self, services: &[ServiceName], revision: u64) {
        let mut changes = self.callers.changes();
        let confirmed = async {
            while !self.callers.all_acked(services, revision) {
                // The channel only closes when `self.callers` is dropped.
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };

        let ack_delay = 2 * ack_after(self.callers.count());
        // Timing out is fine: the response will list the lagging callers.
        let _ = timeout(ACK_WAIT_TIMEOUT + ack_delay, confirmed).await;
    }
}
