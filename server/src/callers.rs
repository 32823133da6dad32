//! Distributes views to callers, and collects their acks and load reports.
//!
//! - `views` publishes each applied change and wakes the subscribed streams.
//! - `connected` tracks this replica's callers and the revisions they've acknowledged.
//! - `ack_collector` and `cluster_acks` merge acks from all replicas, to tell when a change has
//!   reached every caller.
//! - `poller`, `lost_callers` and `wait_after_loss` account for *lost* callers, which were cut off
//!   from their replica and haven't reconnected yet.
//! - `reports` aggregates load reports for alarms and canary analysis.
//!
//! None of this state is in the Raft log. A disconnected caller keeps routing with its last view,
//! so a change isn't confirmed until lost callers have reconnected or their time to do so has run
//! out.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tonic::Status;
use trimtab_proto::internal::v1::CallerAck;
use trimtab_registry::name::{CallerService, ServiceName};
use trimtab_registry::view::ServiceView;

use self::ack_collector::AckCollector;
use self::connected::ConnectedCallers;
use self::hosts::HostsCache;
use self::lost_callers::LostCallers;
use self::poller::Poller;
use self::reports::disruptions::Disruptions;
use self::reports::totals::Reports;
use self::server_state::ServerState;
use self::views::store::Views;
use crate::auth::tls_settings::TlsSettings;
use crate::cluster::Cluster;
use crate::tasks::Supervisor;

pub mod ack_collector;
pub mod callers_file;
pub mod cluster_acks;
pub mod connected;
pub mod counts;
mod hosts;
pub mod kind;
pub mod lost_callers;
pub mod poller;
pub mod reports;
pub mod server_state;
pub mod views;
pub mod wait_after_loss;

/// Responses, counted by outcome. Clones share the counters.
pub(crate) type ResponseCounts = Family<[(&'static str, &'static str); 1], Counter>;

/// Caller state shared by a replica's tasks and APIs.
#[derive(Debug)]
pub(crate) struct Callers {
    pub(crate) views: Arc<Views>,
    /// This replica's connected callers and their acks.
    pub(crate) connected: Arc<ConnectedCallers>,
    /// Traffic reported by this replica's callers.
    pub(crate) reports: Arc<Reports>,
    pub(crate) disruptions: Arc<Disruptions>,
    /// Detects when callers are disconnected from their replica.
    pub(crate) poller: Arc<Poller>,
    /// Collects acks from all replicas.
    pub(crate) ack_collector: Arc<AckCollector>,
    /// Wakes watch streams on health changes and shutdown.
    pub(crate) server_state: Arc<ServerState>,
    pub(crate) dns_responses: ResponseCounts,
    hosts: HostsCache,
    cluster: Arc<Cluster>,
}

/// State updated by applying log entries. It must be created before Raft starts.
#[derive(Clone, Debug)]
pub(crate) struct CallerStores {
    pub(crate) views: Arc<Views>,
    pub(crate) connected: Arc<ConnectedCallers>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) disruptions: Arc<Disruptions>,
}

impl CallerStores {
    pub(crate) fn new() -> CallerStores {
        CallerStores {
            views: Views::new(),
            connected: Arc::default(),
            reports: Arc::default(),
            disruptions: Arc::default(),
        }
    }
}

impl Callers {
    /// Creates the component and spawns its tasks.
    ///
    /// Set `is_restart` if the replica has run with this data directory before. In that case,
    /// callers from the previous run may still reconnect.
    pub(crate) fn start(
        tasks: &Supervisor,
        cluster: &Arc<Cluster>,
        stores: CallerStores,
        tls: Option<&TlsSettings>,
        data_dir: PathBuf,
        is_restart: bool,
    ) -> Arc<Callers> {
        let lost = if is_restart {
            LostCallers::after_restart(cluster.id, callers_file::read(&data_dir))
        } else {
            LostCallers::new(cluster.id)
        };

        let poller = Arc::new(Poller::new(
            cluster.raft.status(),
            cluster.started,
            lost,
            Arc::clone(&stores.connected),
            cluster.peers.clone(),
        ));
        let acks = AckCollector::new(
            cluster.started,
            Arc::clone(&stores.connected),
            Arc::clone(&poller),
            cluster.peers.clone(),
        );

        let callers = Arc::new(Callers {
            views: stores.views,
            connected: stores.connected,
            reports: stores.reports,
            disruptions: stores.disruptions,
            poller,
            ack_collector: Arc::new(acks),
            server_state: Arc::default(),
            dns_responses: ResponseCounts::default(),
            hosts: HostsCache::default(),
            cluster: Arc::clone(cluster),
        });
        callers.start_tasks(tasks, tls, data_dir);
        callers
    }

    fn start_tasks(
        self: &Arc<Self>,
        tasks: &Supervisor,
        tls: Option<&TlsSettings>,
        data_dir: PathBuf,
    ) {
        tasks.spawn_restarting(
            "views",
            &self.views,
            |views| async move { views.run().await },
        );

        let settles_at = self.cluster.settles_at;
        tasks.spawn_restarting("lost-callers", &self.poller, move |poller| {
            poller.run(settles_at)
        });
        tasks.spawn_self_stopping(
            "callers-file",
            callers_file::persist_loop(Arc::clone(self), data_dir),
        );

        let started = self.cluster.started;
        let connected = Arc::clone(&self.connected);
        let on_change = move || connected.expect_reconnects(started.elapsed());
        let health = self.cluster.raft.health();
        let revoked = tls.map(|tls| tls.credentials.revoked());
        let stop = self.cluster.stop.clone();
        tasks.spawn_self_stopping(
            "watch-streams",
            Arc::clone(&self.server_state).run(health, revoked, stop, on_change),
        );
    }

    /// Returns the release running on `host`, if there's exactly one. May be a few seconds stale.
    pub(crate) fn release_at(&self, host: IpAddr) -> Option<CallerService> {
        self.hosts
            .get(|| self.cluster.raft.registry())
            .release_at(host)
    }

    /// Returns a caller's release as `SERVICE[/GROUP]`, or an empty string if it's unknown.
    pub(crate) fn part_of(&self, caller: &CallerAck) -> String {
        let host = caller.host.parse().ok();
        let release = host.and_then(|host| self.release_at(host));
        release.map_or_else(|| caller.part_of.clone(), |release| release.to_string())
    }

    /// Returns the service's latest view on this replica.
    pub(crate) fn applied_view(&self, service: &ServiceName) -> Result<ServiceView, Status> {
        match self.views.latest(service).present() {
            Some(present) => Ok(present.view.clone()),
            None => Err(self.cluster.unknown_service(service)),
        }
    }
}
