//! Starts and stops the parts of a replica in order.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use trimtab_registry::revision::Revision;

use crate::admin::Admin;
use crate::admission::connection::Admission;
use crate::admission::memory_overload;
use crate::api::dns::server::DnsServer;
use crate::api::eureka::server::EurekaServer;
use crate::api::http::metrics::Metrics;
use crate::api::http::routes;
use crate::api::http::server::HttpServer;
use crate::api::xds::server::XdsServer;
use crate::audit::Audit;
use crate::auth::open_connections::OpenConnections;
use crate::auth::tls_settings::Dialer;
use crate::bootstrap::error::BootstrapError;
use crate::bootstrap::marker_files::MarkerFiles;
use crate::bootstrap::{Bootstrapped, bootstrap, configured_peers, step_back};
use crate::callers::ack_collector::AckCollector;
use crate::callers::callers_file;
use crate::callers::connected::Callers;
use crate::callers::lost_callers::LostCallers;
use crate::callers::poller::Poller;
use crate::config::Config;
use crate::config::Listeners;
use crate::lease::forward;
use crate::lease::keepalive::KeepaliveStreams;
use crate::lease::lessor_task::LessorTask;
use crate::load::disruptions::Disruptions;
use crate::load::reports::Reports;
use crate::net::bind;
use crate::net::connection_limit::{ConnectionLimit, raise_file_limit};
use crate::net::listener::Acceptor;
use crate::raft::config::{ReplicaConfig, ticks_in};
use crate::raft::membership::Member;
use crate::raft::start::{self, StartError};
use crate::raft::storage::disk_usage::DiskUsageMeter;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::records::Identity;
use crate::raft::storage::recovery::has_log;
use crate::raft::storage::store::Storage;
use crate::raft::transport::error::PeerError;
use crate::raft::transport::runtime::RaftRuntime;
use crate::raft::transport::{LocalReplica, Peers};
use crate::replica::context::{Context, NEW_FOR, ResponseCounts};
use crate::replica::event_dispatch::EventDispatcher;
use crate::replica::pressure_level::MemoryPressure;
use crate::replica::sources::SourceStreams;
use crate::replica::timeline::Timeline;
use crate::scrape::Scraper;
use crate::tasks::Supervisor;
use crate::views::store::Views;
use crate::webhook_sender::{Sender, WebhookError};

mod background;
mod main_port;
mod upkeep;

/// How long open requests may take to end at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("cannot listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        source: std::io::Error,
    },
    #[error("cannot start the thread that writes the audit file: {0}")]
    Audit(std::io::Error),
    #[error(transparent)]
    Webhook(#[from] WebhookError),
    #[error("cannot start the thread that sends Raft messages: {0}")]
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

#[derive(Debug)]
pub struct Node {
    address: SocketAddr,
    context: Context,
    data_dir: PathBuf,
    stepped_back: CancellationToken,
    /// Stops the gRPC server, after leadership was transferred.
    closing: CancellationToken,
    server: JoinHandle<()>,
    tasks: Supervisor,
    _raft_runtime: RaftRuntime,
}

impl Node {
    /// Listens on the configured address and starts the replica. With an empty data directory,
    /// waits until it has created or joined a cluster. If dropped before that, the data directory
    /// belongs to no cluster.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Node, NodeError>> {
        Box::pin(async move {
            let address = config.listen;
            let listener =
                bind::listen(address).map_err(|source| NodeError::Listen { address, source })?;
            Node::start_on(listener, config).await
        })
    }

    /// Starts on a bound listener. `config.listen` is not used.
    pub fn start_on(
        listener: TcpListener,
        config: Config,
    ) -> BoxFuture<'static, Result<Node, NodeError>> {
        // Boxed, because otherwise each program that starts a node would compile the whole server
        // again.
        Box::pin(Node::start_replica(listener, config))
    }

    async fn start_replica(listener: TcpListener, config: Config) -> Result<Node, NodeError> {
        let address = listener.local_addr().map_err(|source| NodeError::Listen {
            address: config.listen,
            source,
        })?;
        let mut listeners = config.listeners;
        let xds = match listeners.xds {
            Some(address) => {
                let bound = XdsServer::bind(address);
                Some(bound.map_err(|source| NodeError::Listen { address, source })?)
            }
            None => None,
        };
        listeners.xds = xds.as_ref().map(XdsServer::address);
        let markers = MarkerFiles::in_directory(&config.data_dir);
        markers.archive_data().map_err(BootstrapError::from)?;
        let was_down = has_log(&config.data_dir);
        if !was_down && config.data_dir.join(callers_file::FILE_NAME).exists() {
            return Err(StorageError::NoLog {
                path: config.data_dir,
                found: callers_file::FILE_NAME.to_owned(),
            }
            .into());
        }
        let fresh = Identity::of_new(config.id, rand::random());
        let mut storage = Storage::open(&config.data_dir, fresh)?;
        let gauge = DiskUsageMeter::new(storage.path().to_owned());
        // With port 0 the system chooses the port, and others need the real one.
        let advertised = match config.advertise() {
            chosen if chosen.ends_with(":0") => address.to_string(),
            advertised => advertised.to_owned(),
        };
        let webhook = Sender::new(config.webhook.clone()).await?.map(Arc::new);
        let audit = match &config.audit {
            Some(path) => Audit::start(path.clone()).map_err(NodeError::Audit)?,
            None => Audit::default(),
        };
        let callers = Arc::new(Callers::default());
        let memory_limit =
            (config.memory_limit).or_else(|| memory_overload::system_limit("/".as_ref()));
        let (pressure, memory_pressure) = watch::channel(MemoryPressure::Normal);
        let admission = Admission::new(memory_limit, memory_pressure.clone(), Arc::clone(&callers));
        let connections = OpenConnections::default();
        let acceptor = Acceptor {
            limit: Arc::new(ConnectionLimit::new(raise_file_limit(), memory_limit)),
            admission: Arc::new(admission),
            tls: config.tls.clone(),
            connections: connections.clone(),
            audit: audit.clone(),
        };
        let stop = CancellationToken::new();
        // Before the cluster exists, because a supervisor stops a process that does not answer its
        // probe.
        let http = listeners.http.map(|address| {
            let started = HttpServer::start(address, acceptor.clone(), stop.clone());
            started.map_err(|source| NodeError::Listen { address, source })
        });
        let http = http.transpose()?;
        listeners.http = http.as_ref().map(HttpServer::address);
        let dialer = Dialer(config.tls.clone());
        let new_replica = own(&storage, &advertised, dialer.clone());
        let Bootstrapped {
            listener,
            is_new_cluster,
        } = bootstrap(
            listener,
            &acceptor,
            &mut storage,
            &markers,
            new_replica,
            config.advertise().ends_with(":0"),
            config.initial_cluster(),
        )
        .await?;
        // Only a member of a cluster serves DNS and Eureka. Until then, clients ask another
        // replica.
        let dns = match listeners.dns {
            Some(address) => Some(open_dns(address).await?),
            None => None,
        };
        listeners.dns = dns.as_ref().map(DnsServer::address);
        let eureka = listeners.eureka.map(|address| {
            EurekaServer::bind(address, config.eureka.clone())
                .map_err(|source| NodeError::Listen { address, source })
        });
        let eureka = eureka.transpose()?;
        listeners.eureka = eureka.as_ref().map(|server| server.address);
        let accepts_plain_text = match &config.tls {
            Some(tls) => tls.allow_plain_text,
            None => [
                Some(address),
                listeners.xds,
                listeners.dns,
                listeners.eureka,
                listeners.http,
            ]
            .into_iter()
            .any(|listener| listener.is_some_and(|address| !address.ip().is_loopback())),
        };
        let own = own(&storage, &advertised, dialer);
        let raft_runtime = RaftRuntime::start().map_err(NodeError::RaftRuntime)?;
        let peers = Peers::new(own, config.members.clone(), raft_runtime.handle().clone())?;
        let views = Views::new();
        let reports = Arc::new(Reports::default());
        let disruptions = Arc::new(Disruptions::default());
        let timeline = Arc::new(Timeline::default());
        let sources = Arc::new(SourceStreams::default());
        let lessor = Arc::new(LessorTask::new(config.leases));
        let (sender, forwarder) = forward::forwarder();
        let keepalives = KeepaliveStreams::new(config.id, Arc::clone(&lessor), sender);
        let started = Instant::now();
        let settles_at = storage.settles_for().map(|settle| {
            info!(
                ?settle,
                "restored from a snapshot; callers get no answers until instances have registered \
                 again"
            );
            started + settle
        });
        audit.continue_cluster(storage.identity().cluster_id).await;
        let dispatcher = EventDispatcher {
            audit: audit.clone(),
            views: Arc::clone(&views),
            reports: Arc::clone(&reports),
            disruptions: Arc::clone(&disruptions),
            timeline: Arc::clone(&timeline),
            keepalives: Arc::clone(&keepalives),
            lessor: Arc::clone(&lessor),
            sources: Arc::clone(&sources),
            tls: config.tls.clone(),
            connections: connections.clone(),
            started,
            published: Revision::default(),
        };
        let replica_config = ReplicaConfig {
            election_ticks: ticks_in(config.election_timeout),
            snapshot_every: config.snapshot_every,
            ..ReplicaConfig::new(storage.identity(), rand::random())
        };
        let handle = start::start(replica_config, storage, peers.clone(), dispatcher)?;
        let lost = if was_down {
            LostCallers::after_restart(config.id, callers_file::read(&config.data_dir))
        } else {
            LostCallers::new(config.id)
        };
        let poller = Poller::new(
            handle.status(),
            started,
            lost,
            Arc::clone(&callers),
            peers.clone(),
        );
        let poller = Arc::new(poller);
        let ack_collector = AckCollector::new(
            started,
            Arc::clone(&callers),
            Arc::clone(&poller),
            peers.clone(),
        );
        let context = Context {
            id: config.id,
            started,
            new_until: is_new_cluster.then_some(started + NEW_FOR),
            handle,
            gauge,
            peers,
            other_clusters: Arc::default(),
            quota: Arc::default(),
            views,
            callers,
            keepalives,
            sources,
            lessor,
            reports,
            disruptions,
            timeline,
            rollouts: Arc::default(),
            prometheus: Arc::new(config.prometheus.clone()),
            failing: watch::Sender::default(),
            scraper: Scraper::new(
                config.tls.as_ref().map(|tls| tls.credentials.clone()),
                listeners.has_only_local_instances(address),
            ),
            poller,
            ack_collector: Arc::new(ack_collector),
            server_state: Arc::default(),
            settles_at,
            listeners,
            eureka_bridge: Arc::default(),
            webhook,
            dns_responses: ResponseCounts::default(),
            tls: config.tls.clone(),
            audit,
            connections,
            connections_max: acceptor.limit.max(),
            memory_pressure,
            accepts_plain_text,
            task_failures: Arc::default(),
            stop,
        };
        let admin = Admin::new(context.clone());

        let closing = CancellationToken::new();
        let stepped_back = CancellationToken::new();
        let tasks = Supervisor::new(closing.clone(), Arc::clone(&context.task_failures));
        background::start(&tasks, &context, &admin, forwarder);
        let limit = (context.peers.clone(), Arc::clone(&acceptor.limit));
        tasks.restarting("reserved-connections", &limit, |(peers, limit)| {
            upkeep::reserve_for_replicas(peers, limit)
        });
        tasks.restarting("memory", &pressure, move |pressure| {
            memory_overload::watch_memory(memory_limit, pressure)
        });
        let state = (context.clone(), markers, stepped_back.clone());
        tasks.restarting(
            "second-registry",
            &state,
            |(context, markers, stepped_back)| step_back::follow(context, markers, stepped_back),
        );
        let configured = config.members.iter().filter(|(id, _)| **id != config.id);
        let configured = configured.map(|(_, address)| address).chain(&config.join);
        let state = (context.clone(), Vec::from_iter(configured.cloned()));
        tasks.restarting("configured-peers", &state, |(context, addresses)| {
            configured_peers::check(context, addresses)
        });
        tasks.self_stopping(
            "callers-file",
            upkeep::save_callers(context.clone(), config.data_dir.clone()),
        );
        let (health, stop) = (context.handle.health(), context.stop.clone());
        let revoked = context.tls.as_ref().map(|tls| tls.credentials.revoked());
        tasks.self_stopping(
            "watch-streams",
            Arc::clone(&context.server_state).run(health, revoked, stop),
        );
        if let Some(xds) = xds {
            tasks.self_stopping("xds", xds.run(acceptor.clone(), context.clone()));
        }
        if let Some(dns) = dns {
            tasks.self_stopping(
                "dns",
                dns.serve(context.clone(), acceptor.admission.refusals.clone()),
            );
        }
        if let Some(eureka) = eureka {
            tasks.self_stopping("eureka", eureka.run(acceptor.clone(), context.clone()));
        }
        let api = routes::api(context.clone(), admin.clone(), config.console);
        if let Some(http) = http {
            let metrics = Metrics {
                context: context.clone(),
                admin: admin.clone(),
                admission: Arc::clone(&acceptor.admission),
                dropped_log_lines: config.dropped_log_lines,
            };
            let mut hosts = config.http_hosts;
            hosts.extend(advertised.rsplit_once(':').map(|(host, _)| host.to_owned()));
            tasks.self_stopping(
                "http",
                http.serve(routes::http_port(api.clone(), metrics, hosts)),
            );
        }
        let server = main_port::serve(
            listener,
            acceptor,
            context.clone(),
            admin,
            routes::main_port(api),
            closing.clone(),
        );
        let server = tokio::spawn(tasks.stop_at_panic("main-port", Box::pin(server)));
        Ok(Node {
            address,
            context,
            data_dir: config.data_dir,
            stepped_back,
            closing,
            server,
            tasks,
            _raft_runtime: raft_runtime,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The addresses of the other protocols, with the ports that the system chose.
    pub fn listeners(&self) -> Listeners {
        self.context.listeners
    }

    /// Waits until this replica serves views: it has caught up, and after a restore instances had
    /// time to register.
    pub async fn ready(&self) -> Result<(), String> {
        let handle = &self.context.handle;
        handle
            .wait_for_health(|health| health.has_caught_up || !health.is_live())
            .await;
        if let Some(reason) = self.failure() {
            return Err(reason);
        }
        if let Some(at) = self.context.settles_at {
            sleep_until(at).await;
        }
        Ok(())
    }

    /// Waits until the replica stops because of a fatal error. Returns the error.
    pub async fn failed(&self) -> String {
        let (mut status, mut fatal) = (
            self.context.handle.status(),
            self.context.task_failures.fatal(),
        );
        tokio::select! {
            _ = status.wait_for(|status| status.fatal.is_some()) => {}
            _ = fatal.wait_for(Option::is_some) => {}
        }
        self.failure()
            .unwrap_or_else(|| "the replica has stopped".to_owned())
    }

    /// The fatal error of Raft or of an essential task.
    fn failure(&self) -> Option<String> {
        let of_raft = self.context.handle.status().borrow().fatal.clone();
        of_raft.or_else(|| self.context.task_failures.fatal().borrow().clone())
    }

    /// Waits until this replica must return to an older cluster that still knows it. Then shut it
    /// down and start it again with the same settings. It waits for that cluster to add it.
    pub async fn stepped_back(&self) {
        self.stepped_back.cancelled().await;
    }

    /// Stops the replica: ends the streams of callers and instances, transfers leadership, stops
    /// Raft, then closes the listener.
    pub async fn shutdown(self) {
        info!("stopping");
        let fatal = self.failure();
        self.context.poller.stopping();
        let losses = self.context.poller.to_keep();
        self.context.stop.cancel();
        if let Some(error) = fatal {
            self.context.poller.report_failure(error).await;
        }
        self.context.handle.shutdown().await;
        self.closing.cancel();
        let abort = self.server.abort_handle();
        if timeout(DRAIN_TIMEOUT, self.server).await.is_err() {
            warn!("requests were still open after {DRAIN_TIMEOUT:?}; closing anyway");
            abort.abort();
        }
        self.tasks.wait().await;
        callers_file::write(&self.data_dir, &losses);
        self.context.audit.flush().await;
    }
}

async fn open_dns(address: SocketAddr) -> Result<DnsServer, NodeError> {
    let bound = DnsServer::bind(address).await;
    bound.map_err(|source| NodeError::Listen { address, source })
}

fn own(storage: &Storage, address: &str, dialer: Dialer) -> LocalReplica {
    let identity = storage.identity();
    LocalReplica {
        id: identity.replica_id,
        cluster_id: identity.cluster_id,
        contact: Member {
            address: address.to_owned(),
            disk_id: identity.disk_id,
        },
        dialer,
    }
}
