//! What a replica sends to callers and learns from them: views, acks, and reports of calls.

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

/// The state about callers that the tasks and the APIs of a replica share.
#[derive(Debug)]
pub(crate) struct Callers {
    pub(crate) views: Arc<Views>,
    /// The callers that are connected to this replica, with their acks.
    pub(crate) connected: Arc<ConnectedCallers>,
    /// The calls that the connected callers have reported.
    pub(crate) reports: Arc<Reports>,
    pub(crate) disruptions: Arc<Disruptions>,
    /// Notices when callers lose their replica.
    pub(crate) poller: Arc<Poller>,
    /// Collects acks from all replicas.
    pub(crate) ack_collector: Arc<AckCollector>,
    /// Wakes the watch streams when the health changes, and at the stop.
    pub(crate) server_state: Arc<ServerState>,
    pub(crate) dns_responses: ResponseCounts,
    hosts: HostsCache,
    cluster: Arc<Cluster>,
}

/// The state that applied log entries update. It must exist before Raft starts.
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
    /// Creates the state and starts its tasks. `is_restart` says whether the data directory is from
    /// an earlier run, whose callers may still return.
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
        tasks.restarting(
            "views",
            &self.views,
            |views| async move { views.run().await },
        );

        let settles_at = self.cluster.settles_at;
        tasks.restarting("lost-callers", &self.poller, move |poller| {
            poller.run(settles_at)
        });
        tasks.self_stopping(
            "callers-file",
            callers_file::persist_loop(Arc::clone(self), data_dir),
        );

        let started = self.cluster.started;
        let connected = Arc::clone(&self.connected);
        let on_change = move || connected.expect_reconnects(started.elapsed());
        let health = self.cluster.raft.health();
        let revoked = tls.map(|tls| tls.credentials.revoked());
        let stop = self.cluster.stop.clone();
        tasks.self_stopping(
            "watch-streams",
            Arc::clone(&self.server_state).run(health, revoked, stop, on_change),
        );
    }

    /// The release whose instances run on this host, if no instances of other releases do. The
    /// result may be a few seconds old.
    pub(crate) fn release_at(&self, host: IpAddr) -> Option<CallerService> {
        self.hosts
            .get(|| self.cluster.raft.registry())
            .release_at(host)
    }

    /// The release that a caller belongs to, as `SERVICE[/GROUP]`, or an empty text.
    pub(crate) fn part_of(&self, caller: &CallerAck) -> String {
        let host = caller.host.parse().ok();
        let release = host.and_then(|host| self.release_at(host));
        release.map_or_else(|| caller.part_of.clone(), |release| release.to_string())
    }

    /// The view that this replica has applied.
    pub(crate) fn applied_view(&self, service: &ServiceName) -> Result<ServiceView, Status> {
        match self.views.latest(service).present() {
            Some(present) => Ok(present.view.clone()),
            None => Err(self.cluster.unknown_service(service)),
        }
    }
}
