//! Handles to the parts of a replica that the API uses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::view::ServiceView;
use trimtab_rollout::Controller;

use crate::audit::Audit;
use crate::auth::client_connection::ClientConnection;
use crate::auth::open_connections::OpenConnections;
use crate::auth::tls_settings::TlsSettings;
use crate::callers::ack_collector::AckCollector;
use crate::callers::connected::Callers;
use crate::callers::poller::Poller;
use crate::config::Listeners;
use crate::config::prometheus::PrometheusSettings;
use crate::lease::keepalive::KeepaliveStreams;
use crate::lease::lessor_task::LessorTask;
use crate::load::disruptions::Disruptions;
use crate::load::reports::Reports;
use crate::raft::handle::Handle;
use crate::raft::other_clusters::OtherClusters;
use crate::raft::storage::disk_usage::DiskUsageMeter;
use crate::raft::transport::Peers;
use crate::replica::errors::from_rejection;
use crate::replica::eureka_bridge::BridgeStatus;
use crate::replica::pressure_level::MemoryPressure;
use crate::replica::server_state::ServerState;
use crate::replica::size_quota::{Quota, SnapshotSize};
use crate::replica::sources::SourceStreams;
use crate::replica::timeline::Timeline;
use crate::scrape::Scraper;
use crate::tasks::TaskFailures;
use crate::views::store::Views;
use crate::wall_clock;
use crate::webhook_sender::Sender;

/// How long a registry that was created without data counts as new. Instances of a lost registry
/// need a few seconds to register again.
pub const NEW_FOR: Duration = Duration::from_secs(10);

/// Responses, counted by outcome. Clones share the counters.
pub type ResponseCounts = Family<[(&'static str, &'static str); 1], Counter>;

/// Handles to the parts of a replica. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Context {
    pub id: u64,
    pub started: Instant,
    /// The end of [`NEW_FOR`], if this process created the registry.
    pub new_until: Option<Instant>,
    /// Proposes commands and reads the registry.
    pub handle: Handle,
    /// Measures disk usage.
    pub gauge: DiskUsageMeter,
    /// Connections to the other replicas.
    pub peers: Peers,
    /// Detects other clusters that know this replica.
    pub other_clusters: Arc<OtherClusters>,
    /// Refuses new services when the registry is too large.
    pub quota: Arc<Quota>,
    pub views: Arc<Views>,
    /// Connected callers and their acks.
    pub callers: Arc<Callers>,
    /// The calls that they reported.
    pub reports: Arc<Reports>,
    pub disruptions: Arc<Disruptions>,
    pub timeline: Arc<Timeline>,
    pub keepalives: Arc<KeepaliveStreams>,
    pub sources: Arc<SourceStreams>,
    /// Expires leases while this replica leads.
    pub lessor: Arc<LessorTask>,
    /// The analysis of the rollouts, while this replica leads.
    pub rollouts: Arc<Mutex<Option<Controller>>>,
    pub scraper: Arc<Scraper>,
    pub prometheus: Arc<PrometheusSettings>,
    /// The services with an alarm about failed calls, as of the last status.
    pub failing: watch::Sender<Arc<BTreeSet<ServiceName>>>,
    /// Notices when callers lose their replica.
    pub poller: Arc<Poller>,
    /// Collects acks from all replicas.
    pub ack_collector: Arc<AckCollector>,
    /// Wakes the watch streams when the health changes, and at the stop.
    pub server_state: Arc<ServerState>,
    /// After a restore: the time from which views are served.
    pub settles_at: Option<Instant>,
    pub listeners: Listeners,
    pub eureka_bridge: Arc<Mutex<BridgeStatus>>,
    /// `None`: the replica has no webhook.
    pub webhook: Option<Arc<Sender>>,
    /// DNS responses by outcome.
    pub dns_responses: ResponseCounts,
    /// `None`: connections have no TLS.
    pub tls: Option<Arc<TlsSettings>>,
    pub audit: Audit,
    pub connections: OpenConnections,
    /// Depends on the limit of open files.
    pub connections_max: usize,
    pub memory_pressure: watch::Receiver<MemoryPressure>,
    /// Whether other machines can connect without TLS, and then have all rights.
    pub accepts_plain_text: bool,
    pub task_failures: Arc<TaskFailures>,
    /// Cancelled when the replica stops. Ends all streams.
    pub stop: CancellationToken,
}

impl Context {
    /// The wall clock, in milliseconds since 1970. Commands carry it into the log.
    pub(crate) fn now_ms(&self) -> u64 {
        wall_clock::now_ms()
    }

    /// How long the registry still counts as new. `None` if it does not, or was restored.
    pub(crate) fn new_for(&self) -> Option<Duration> {
        let left = self.new_until?.saturating_duration_since(Instant::now());
        (!left.is_zero()).then_some(left)
    }

    /// The cluster whose snapshot this one was restored from. 0: none.
    pub(crate) fn restored_from(&self) -> u64 {
        let status = self.handle.status();
        let members = &status.borrow().members;
        members.membership.restored_from()
    }

    /// Checks that the request of an instance is meant for this registry. `wanted` is its cluster
    /// id; 0 matches any.
    ///
    /// # Errors
    /// UNAVAILABLE if it names another cluster.
    pub(crate) fn require_registry(
        &self,
        client: &ClientConnection,
        wanted: u64,
    ) -> Result<(), Status> {
        let own = self.handle.cluster_id();
        if [0, own].contains(&wanted) {
            return Ok(());
        }
        // Instances of a lost registry send its id until they use this one. A replica with other
        // members was not created by mistake.
        let is_lost = self.new_for().is_some() || wanted == self.restored_from();
        if !is_lost && self.peers.ids().is_empty() {
            self.other_clusters
                .instance_sent(wanted, client.name_and_address());
        }
        Err(Status::unavailable(format!(
            "replica {} belongs to cluster {own:016x}, and the request is for cluster {wanted:016x}: use another endpoint",
            self.id
        )))
    }

    /// Why the registry is too large for this group, if it is new.
    pub(crate) fn size_refusal(&self, service: &ServiceName, group: &GroupName) -> Option<String> {
        let status = self.handle.status();
        let snapshot = {
            let status = status.borrow();
            SnapshotSize {
                index: status.snapshot_index,
                bytes: status.snapshot_bytes,
            }
        };
        (self.quota).refusal(snapshot, || self.handle.registry(), service, group)
    }

    /// Whether data read from now on may be stale. Call it before the read.
    pub(crate) fn possibly_stale(&self) -> bool {
        self.handle.may_be_stale() || !self.handle.can_serve()
    }

    /// See [`crate::raft::health::Health::is_cut_off`].
    pub(crate) fn is_cut_off(&self) -> bool {
        self.handle.health().borrow().is_cut_off()
    }

    /// The readiness check of `/readyz` and of gRPC health. A restored replica is ready before it
    /// answers callers, because instances must reach it to register again.
    ///
    /// # Errors
    /// UNAVAILABLE with the reason why the replica is not ready.
    pub(crate) fn require_ready(&self) -> Result<(), Status> {
        if self.stop.is_cancelled() {
            return Err(Status::unavailable("the replica is stopping"));
        }
        self.require_serving()
    }

    /// The view that this replica has applied.
    pub(crate) fn applied_view(&self, service: &ServiceName) -> Result<ServiceView, Status> {
        match self.views.latest(service).present() {
            Some(present) => Ok(present.view.clone()),
            None => Err(self.unknown_service(service)),
        }
    }

    /// The error for a service that this replica does not have. Only a replica with a leader knows
    /// that it does not exist.
    pub(crate) fn unknown_service(&self, service: &ServiceName) -> Status {
        if self.possibly_stale() {
            return Status::unavailable(format!(
                "replica {} does not know service {service}, but it has no leader and may be behind; use another replica",
                self.id
            ));
        }
        from_rejection(self.handle.registry().missing_route(service).into())
    }

    /// After a restore: the time left for instances that are not in the snapshot to register.
    /// `None` afterwards.
    pub(crate) fn registers_within(&self) -> Option<Duration> {
        let left = self.settles_at?.saturating_duration_since(Instant::now());
        (!left.is_zero()).then_some(left)
    }

    /// # Errors
    /// UNAVAILABLE after a restore, until instances that are not in the snapshot had time to
    /// register. Meanwhile callers keep their last views.
    pub(crate) fn require_settled(&self) -> Result<(), Status> {
        let Some(left) = self.registers_within() else {
            return Ok(());
        };
        Err(Status::unavailable(format!(
            "replica {} was restored from a snapshot. It answers callers in {} s, when instances have registered again",
            self.id,
            left.as_secs() + 1
        )))
    }

    /// # Errors
    /// UNAVAILABLE if clients must use another replica. See [`crate::raft::serving`].
    pub(crate) fn require_serving(&self) -> Result<(), Status> {
        let health = self.handle.health().borrow().clone();
        if health.is_ready() {
            return Ok(());
        } else if let Some(reason) = health.failure {
            return Err(Status::unavailable(reason));
        } else if !health.has_caught_up {
            return Err(self.not_caught_up());
        }
        Err(Status::unavailable(format!(
            "replica {} does not get or cannot store the newest changes; use another replica. \
             `trimtab cluster status` shows why",
            self.id
        )))
    }

    /// # Errors
    /// UNAVAILABLE until this replica has caught up after its start. Its data may be old.
    pub(crate) fn require_caught_up(&self) -> Result<(), Status> {
        if self.handle.status().borrow().caught_up {
            return Ok(());
        }
        Err(self.not_caught_up())
    }

    fn not_caught_up(&self) -> Status {
        Status::unavailable(format!(
            "replica {} has started and has not caught up yet; use another replica, or try again \
             in a moment",
            self.id
        ))
    }
}
