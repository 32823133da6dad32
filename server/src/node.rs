//! Replica startup and shutdown.
//!
//! [`Node`] opens the data directory, creates or joins a cluster if necessary, and starts Raft. It
//! then starts the other components from the bottom up and serves their ports. On shutdown, client
//! streams end first so that clients fail over, and the main port closes last because leadership
//! transfer needs it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use trimtab_registry::revision::Revision;

use self::bootstrap::error::BootstrapError;
use self::bootstrap::marker_files::MarkerFiles;
use self::bootstrap::{Bootstrapped, bootstrap, configured_peers, older_cluster};
use self::event_dispatch::EventDispatcher;
use self::ports::Ports;
use crate::api::Components;
use crate::api::methods;
use crate::audit::Audit;
use crate::auth::open_connections::OpenConnections;
use crate::auth::tls_settings::Dialer;
use crate::callers::connected::ConnectedCallers;
use crate::callers::{CallerStores, Callers, callers_file};
use crate::cluster::{Cluster, Startup};
use crate::config::Config;
use crate::instances::Instances;
use crate::monitor::Monitor;
use crate::monitor::timeline::Timeline;
use crate::monitor::webhook::http_request::{Sender, WebhookError};
use crate::net::addresses::Listeners;
use crate::net::admission::connection::Admission;
use crate::net::admission::memory_overload;
use crate::net::connection_limit::{ConnectionLimit, raise_file_limit};
use crate::net::listener::Acceptor;
use crate::net::{Net, bind};
use crate::operations::Operations;
use crate::raft::config::{ReplicaConfig, ticks_in};
use crate::raft::membership::Contact;
use crate::raft::start::{self, StartError};
use crate::raft::storage::disk_usage::DiskUsageMeter;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::files::CALLERS_FILE;
use crate::raft::storage::records::Identity;
use crate::raft::storage::recovery::has_log;
use crate::raft::storage::store::Storage;
use crate::raft::transport::error::PeerError;
use crate::raft::transport::runtime::RaftRuntime;
use crate::raft::transport::{LocalReplica, Peers};
use crate::tasks::{Supervisor, propagate_panic};

pub mod bootstrap;
mod event_dispatch;
mod ports;

/// Grace period for in-flight requests during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a shutdown step may take before it's logged. This is longer than a leadership transfer
/// and a final snapshot normally take.
const SLOW_STEP_THRESHOLD: Duration = Duration::from_secs(5);

/// Why a replica failed to start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("failed to listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        source: std::io::Error,
    },
    #[error("failed to start the audit log thread: {0}")]
    Audit(std::io::Error),
    #[error(transparent)]
    Webhook(#[from] WebhookError),
    #[error("failed to start the Raft transport thread: {0}")]
    RaftRuntime(std::io::Error),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Peers(#[from] PeerError),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Start(#[from] StartError),
}

/// An error from Raft or an essential task that stopped the replica.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NodeFailure(String);

/// A running replica: Raft, the components built on it and the ports that they serve.
///
/// Call [`Node::shutdown`] to stop it gracefully.
#[derive(Debug)]
pub struct Node {
    components: Components,
    data_dir: PathBuf,
    /// Canceled when this replica must rejoin its former cluster.
    must_rejoin: CancellationToken,
    /// Stops the gRPC server. Canceled after leadership has been transferred.
    stop_server: CancellationToken,
    server: JoinHandle<()>,
    tasks: Supervisor,
    _raft_runtime: RaftRuntime,
}

impl Node {
    /// Binds the configured address and starts the replica.
    ///
    /// If the data directory is empty, this waits until the replica has created or joined a
    /// cluster.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future during that wait leaves the data directory unassigned to any cluster.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Node, NodeError>> {
        Box::pin(async move {
            let address = config.listen;
            let listener =
                bind::listen(address).map_err(|source| NodeError::Listen { address, source })?;
            Node::start_on(listener, config).await
        })
    }

    /// Starts the replica on an existing listener, ignoring `config.listen`.
    pub fn start_on(
        listener: TcpListener,
        config: Config,
    ) -> BoxFuture<'static, Result<Node, NodeError>> {
        // Box the future so that the whole server isn't recompiled in every crate that starts a
        // node.
        Box::pin(Node::start_replica(listener, config))
    }

    async fn start_replica(listener: TcpListener, config: Config) -> Result<Node, NodeError> {
        let address = listener.local_addr().map_err(|source| NodeError::Listen {
            address: config.listen,
            source,
        })?;

        let markers = MarkerFiles::in_directory(&config.data_dir);
        markers.archive_data().map_err(BootstrapError::from)?;
        let is_restart = has_log(&config.data_dir);
        let mut storage = open_storage(&config, is_restart)?;

        let webhook = Sender::new(config.webhook.clone()).await?;
        let stores = CallerStores::new();

        // Shutdown has two phases. Client streams end first, and the server keeps running until
        // leadership has been transferred.
        let stop_streams = CancellationToken::new();
        let stop_server = CancellationToken::new();
        let tasks = Supervisor::new(stop_server.clone(), Arc::default());
        let acceptor = build_acceptor(&tasks, &config, &stores.connected)?;

        // Create or join a cluster.
        let mut ports = Ports::open(config.listeners, &acceptor, &stop_streams)?;
        let local = local_replica(&config, &storage, address);
        let is_ephemeral_port = config.advertise().ends_with(":0");
        let initial = config.initial_cluster();
        let Bootstrapped {
            listener,
            is_new_cluster,
        } = bootstrap(
            listener,
            &acceptor,
            &mut storage,
            &markers,
            local,
            is_ephemeral_port,
            initial,
        )
        .await?;
        ports.open_as_member(&config).await?;

        // Start Raft. Applying log entries updates the instances and the timeline, so create those
        // first.
        let local = local_replica(&config, &storage, address);
        let raft_runtime = RaftRuntime::start().map_err(NodeError::RaftRuntime)?;
        let peers = Peers::new(local, config.members.clone(), raft_runtime.handle().clone())?;
        let (instances, forwarder) = Instances::new(config.id, config.leases, config.addresses);
        let timeline = Arc::new(Timeline::default());
        let startup = Startup {
            at: Instant::now(),
            is_new_cluster,
            settle_time: storage.settle_time(),
        };

        acceptor
            .audit
            .continue_cluster(storage.identity().cluster_id)
            .await;
        let dispatcher = EventDispatcher {
            audit: acceptor.audit.clone(),
            callers: stores.clone(),
            instances: Arc::clone(&instances),
            timeline: Arc::clone(&timeline),
            tls: config.tls.clone(),
            connections: acceptor.connections.clone(),
            started: startup.at,
            published_revision: Revision::default(),
        };

        let replica_config = ReplicaConfig {
            election_ticks: ticks_in(config.election_timeout),
            snapshot_count: config.snapshot_count,
            ..ReplicaConfig::new(storage.identity(), rand::random())
        };
        let disk = DiskUsageMeter::new(storage.path().to_owned());
        let raft = start::start(replica_config, storage, peers.clone(), dispatcher)?;

        // Start the remaining components in dependency order.
        let tls = config.tls.as_deref();
        let data_dir = config.data_dir.clone();
        let cluster = Cluster::start(&tasks, raft, peers, disk, startup, stop_streams);
        let callers = Callers::start(&tasks, &cluster, stores, tls, data_dir, is_restart);
        instances.start(&tasks, &cluster, &callers, forwarder);
        let net = Net::start(&tasks, acceptor, address, ports.addresses(), &cluster.peers);
        let monitor = Monitor::start(
            &tasks, &cluster, &callers, &instances, &net, timeline, webhook,
        );
        let prometheus = config.prometheus.clone();
        let operations = Operations::start(
            &tasks, &cluster, &callers, &instances, &net, &monitor, prometheus,
        );
        let must_rejoin = watch_for_other_clusters(&tasks, &cluster, &config, markers);

        let components = Components {
            cluster,
            callers,
            instances,
            net,
            monitor,
            operations,
        };
        let server = ports.serve(&tasks, &components, listener, &config, stop_server.clone());
        Ok(Node {
            components,
            data_dir: config.data_dir,
            must_rejoin,
            stop_server,
            server,
            tasks,
            _raft_runtime: raft_runtime,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.components.net.address
    }

    /// Returns the bound xDS, DNS, Eureka and HTTP addresses, including any OS-assigned ports.
    pub fn listeners(&self) -> Listeners {
        self.components.net.listeners
    }

    /// Waits until this replica is serving views.
    ///
    /// The replica must have caught up and, after a restore, given instances time to re-register.
    ///
    /// # Errors
    ///
    /// Returns the fatal error if the replica fails before catching up.
    pub async fn ready(&self) -> Result<(), NodeFailure> {
        let handle = &self.components.cluster.raft;
        handle
            .wait_for_health(|health| health.has_caught_up || !health.is_live())
            .await;

        if let Some(reason) = self.failure() {
            return Err(NodeFailure(reason));
        }

        if let Some(at) = self.components.cluster.settles_at {
            sleep_until(at).await;
        }
        Ok(())
    }

    /// Waits for a fatal error to stop the replica and returns it.
    pub async fn failed(&self) -> NodeFailure {
        let mut status = self.components.cluster.raft.status();
        let mut fatal = self.tasks.failures().fatal();
        tokio::select! {
            _ = status.wait_for(|status| status.fatal.is_some()) => {}
            _ = fatal.wait_for(Option::is_some) => {}
        }

        let reason = self
            .failure()
            .unwrap_or_else(|| "the replica has stopped".to_owned());
        NodeFailure(reason)
    }

    /// Returns the fatal error from Raft or an essential task, if any.
    fn failure(&self) -> Option<String> {
        let raft_error = self.components.cluster.raft.status().borrow().fatal.clone();
        raft_error.or_else(|| self.tasks.failures().fatal().borrow().clone())
    }

    /// Waits until this replica must rejoin a former cluster that still lists it as a member.
    ///
    /// When this returns, shut the node down and restart it with the same configuration. It will
    /// then wait to be readmitted.
    pub async fn must_rejoin(&self) {
        self.must_rejoin.cancelled().await;
    }

    /// Shuts down gracefully: ends caller and instance streams, transfers leadership, stops Raft
    /// and finally closes the listener.
    pub async fn shutdown(self) {
        info!("stopping");
        let fatal = self.failure();
        self.components.callers.poller.record_shutdown();
        let losses = self.components.callers.poller.losses_to_persist();

        self.components.cluster.stop.cancel();
        if let Some(error) = fatal {
            self.components.callers.poller.report_failure(error).await;
        }

        let disk = format!("disk I/O in {}", self.data_dir.display());
        warn_if_slow(&disk, self.components.cluster.raft.shutdown()).await;

        self.stop_server.cancel();
        let abort = self.server.abort_handle();
        if timeout(DRAIN_TIMEOUT, self.server).await.is_err() {
            warn!("requests still in flight after {DRAIN_TIMEOUT:?}; closing anyway");
            abort.abort();
        }

        // The tasks save the callers file and drain the other ports.
        let disk_or_clients = format!("{disk} or for clients to disconnect");
        warn_if_slow(&disk_or_clients, self.tasks.wait()).await;

        let data_dir = self.data_dir.clone();
        let write = spawn_blocking(move || callers_file::write(&data_dir, &losses));
        propagate_panic(warn_if_slow(&disk, write).await);
        self.components.net.audit.flush().await;
    }
}

/// Waits for a shutdown step and logs `waiting_for` if it's stuck.
///
/// There is no timeout, because blocked disk I/O can't be canceled.
async fn warn_if_slow<T>(waiting_for: &str, step: impl Future<Output = T>) -> T {
    let mut step = pin!(step);
    if let Ok(output) = timeout(SLOW_STEP_THRESHOLD, &mut step).await {
        return output;
    }

    warn!(
        "shutdown is still waiting for {waiting_for} after {SLOW_STEP_THRESHOLD:?}; check the \
         volume, or kill the process, which won't lose acknowledged changes"
    );
    step.await
}

fn open_storage(config: &Config, has_log: bool) -> Result<Storage, StorageError> {
    // The callers file shows that this directory has been used before, so a missing log means data
    // loss. The replica must not start as if it were new.
    if !has_log && config.data_dir.join(CALLERS_FILE).exists() {
        return Err(StorageError::NoLog {
            path: config.data_dir.clone(),
            found: CALLERS_FILE.to_owned(),
        });
    }

    Storage::open(
        &config.data_dir,
        Identity::without_cluster(config.id, rand::random()),
    )
}

fn build_acceptor(
    tasks: &Supervisor,
    config: &Config,
    callers: &Arc<ConnectedCallers>,
) -> Result<Acceptor, NodeError> {
    let memory_limit = config
        .memory_limit
        .or_else(|| memory_overload::system_limit("/".as_ref()));
    Ok(Acceptor {
        limit: Arc::new(ConnectionLimit::new(raise_file_limit(), memory_limit)),
        admission: Arc::new(Admission::new(
            memory_limit,
            Arc::clone(callers),
            methods::all(),
        )),
        tls: config.tls.clone(),
        connections: OpenConnections::default(),
        audit: match &config.audit_log {
            Some(path) => Audit::start(path.clone(), Arc::clone(tasks.failures()))
                .map_err(NodeError::Audit)?,
            None => Audit::default(),
        },
    })
}

/// Returns the identity and address that this replica presents to peers. `bound` is the main
/// listener's address.
fn local_replica(config: &Config, storage: &Storage, bound: SocketAddr) -> LocalReplica {
    let identity = storage.identity();
    // If the configured port is 0, advertise the port that the OS assigned.
    let address = match config.advertise() {
        chosen if chosen.ends_with(":0") => bound.to_string(),
        advertised => advertised.to_owned(),
    };
    LocalReplica {
        id: identity.replica(),
        cluster_id: identity.cluster_id,
        contact: Contact {
            address,
            disk_id: identity.disk_id,
        },
        dialer: Dialer(config.tls.clone()),
    }
}

/// Starts the tasks that detect an accidentally created second cluster. Returns a token that is
/// canceled if this replica must rejoin the original one.
fn watch_for_other_clusters(
    tasks: &Supervisor,
    cluster: &Arc<Cluster>,
    config: &Config,
    markers: MarkerFiles,
) -> CancellationToken {
    let must_rejoin = CancellationToken::new();
    let state = (Arc::clone(cluster), markers, must_rejoin.clone());
    tasks.spawn_restarting(
        "second-registry",
        &state,
        |(cluster, markers, must_rejoin)| {
            older_cluster::watch_for_members(cluster, markers, must_rejoin)
        },
    );

    let addresses: Vec<String> = config
        .members
        .iter()
        .filter(|(id, _)| **id != config.id)
        .map(|(_, address)| address)
        .chain(&config.join)
        .cloned()
        .collect();
    let state = (Arc::clone(cluster), addresses);
    tasks.spawn_restarting("configured-peers", &state, |(cluster, addresses)| {
        configured_peers::check(cluster, addresses)
    });

    must_rejoin
}
