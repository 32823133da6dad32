//! Maintains a `Sources.Sync` stream to the registry's leader.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use tokio::time::sleep_until;
use tonic::Status;
use trimtab_admin::AdminClient;
use trimtab_admin::sync_stream::SyncStream;
use trimtab_client::registry::{ReplicaChannel, Replicas, Retry};
use trimtab_proto::v1::SyncOpen;
use trimtab_proto::v1::sync_response::Response;
use trimtab_tls::Credentials;
use trimtab_tls::credentials::GRACE_MAX;

use crate::apiserver::writes::{DesiredWrites, Write};
use crate::args::Args;
use crate::inventory::Sets;
use crate::pod::Warning;
use crate::route_cache::RouteCache;
use crate::session::{Outcome, Session, UnexpectedResponse};

/// How long to wait for a response before failing over.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum interval between attempts to find the leader.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between warnings while the registry is unavailable.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The sync controller's registry client.
#[derive(Debug)]
pub(crate) struct Registry {
    replicas: Replicas,
    credentials: Option<Credentials>,
    /// The first message on every stream, which identifies this controller.
    open: SyncOpen,
    route_cache: RouteCache,
    /// Notified when the leader accepts a stream.
    pub(crate) accepted: Arc<Notify>,
    /// Whether this is the source's active controller.
    pub(crate) is_active: watch::Sender<bool>,
}

/// A stream that the leader has accepted.
struct Stream {
    session: Session,
    /// The gRPC stream. Its queue is unbounded, but the session limits in-flight requests.
    sync: SyncStream,
    /// The first response, buffered by `Stream::open` until the session handles it.
    first_response: Option<Response>,
}

/// Channels that pass work to the `apiserver::writes` tasks.
///
/// Each channel holds a map from service name to the writes required by the registry's latest
/// response for that service.
struct WriteSenders {
    /// Readiness gates to open, for Pods that the registry has committed as ready.
    gates: watch::Sender<DesiredWrites>,
    /// Warning Events to record, for Pods that the registry has rejected.
    rejections: watch::Sender<DesiredWrites>,
}

impl Registry {
    /// Parses the endpoints and loads the certificate, without connecting.
    pub(crate) fn new(args: &Args) -> Result<Self, Box<dyn Error>> {
        let load = |directory| Credentials::load(directory, GRACE_MAX);
        let mut registry = Self {
            replicas: Replicas::parse(&args.endpoints)?,
            credentials: args.tls.as_deref().map(load).transpose()?,
            open: SyncOpen {
                source: args.source.clone(),
                process: host_name(),
            },
            route_cache: RouteCache::default(),
            accepted: Arc::default(),
            is_active: watch::Sender::new(false),
        };
        registry.reload_certificate();
        Ok(registry)
    }

    pub(crate) fn admin(&self) -> AdminClient {
        AdminClient::new(self.replicas.clone())
    }

    /// Replaces all connections so that they pick up the current certificate.
    fn reload_certificate(&mut self) {
        if let Some(credentials) = &self.credentials {
            self.replicas = self.replicas.clone().with_tls(credentials);
        }
    }

    /// Streams `sets` to the registry, and publishes the resulting gate updates and rejections.
    /// Never returns.
    pub(crate) async fn sync(
        mut self,
        mut sets: watch::Receiver<Sets>,
        gates: watch::Sender<DesiredWrites>,
        rejections: watch::Sender<DesiredWrites>,
    ) {
        let writes = WriteSenders { gates, rejections };
        let mut last_warned_at: Option<Instant> = None;
        loop {
            let started = Instant::now();
            let attempt = |channel| Stream::open(channel, self.open.clone(), sets.clone());
            let opening = self
                .replicas
                .open("Sync", Retry::ReadOnly, RESPONSE_TIMEOUT, attempt);
            match opening.await {
                Ok((stream, connection)) => {
                    last_warned_at = None;
                    self.accepted.notify_one();

                    let reason = self.drive_stream(stream, &mut sets, &writes).await;
                    tracing::warn!("disconnected from the registry: {reason}");
                    self.is_active.send_replace(false);
                    writes.clear();
                    self.replicas.fail_over(connection);
                }
                Err(error) => {
                    if last_warned_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                        last_warned_at = Some(Instant::now());
                        tracing::warn!("failed to connect to the registry, retrying: {error}");
                    }
                    if matches!(error, trimtab_client::Error::PermissionDenied(_)) {
                        self.reload_certificate();
                    }
                }
            }

            sleep_until((started + RECONNECT_INTERVAL).into()).await;
        }
    }

    /// Drives the stream until it ends, and returns the reason.
    async fn drive_stream(
        &mut self,
        mut stream: Stream,
        sets: &mut watch::Receiver<Sets>,
        writes: &WriteSenders,
    ) -> String {
        let mut response = stream.first_response.take();
        let mut last_response_at = Instant::now();
        loop {
            let now = Instant::now();
            if let Some(response) = response.take() {
                last_response_at = now;
                match stream.session.receive(response, &mut self.route_cache, now) {
                    Ok(outcome) => {
                        if matches!(outcome, Outcome::Active | Outcome::Standby) {
                            self.is_active.send_replace(outcome == Outcome::Active);
                        }
                        writes.apply(outcome);
                    }
                    Err(UnexpectedResponse) => return "unexpected response".to_owned(),
                }
            }

            {
                let sets = sets.borrow_and_update();
                for request in stream
                    .session
                    .take_due_requests(&sets, &self.route_cache, now)
                {
                    stream.sync.send(request);
                }
                writes.retain_services(&sets);
            }

            let heartbeat = stream.session.heartbeat_due().unwrap_or(now);
            tokio::select! {
                // Check the timeout first. If this process was suspended, any buffered responses
                // are too stale to act on.
                biased;
                () = sleep_until((last_response_at + RESPONSE_TIMEOUT).into()) => {
                    return format!("no response for {RESPONSE_TIMEOUT:?}");
                }
                message = stream.sync.next() => match message {
                    Ok(next) => response = next,
                    Err(status) => return format!("{:?}: {}", status.code(), status.message()),
                },
                Ok(()) = sets.changed() => {}
                () = sleep_until(heartbeat.into()) => {}
            }
        }
    }
}

impl Stream {
    /// Opens a stream and waits for the first response, which proves that the replica is the
    /// leader.
    async fn open(
        channel: ReplicaChannel,
        open: SyncOpen,
        sets: watch::Receiver<Sets>,
    ) -> Result<tonic::Response<Self>, Status> {
        let mut session = Session::default();
        // A new session starts on standby, so this only produces a heartbeat.
        let requests =
            session.take_due_requests(&sets.borrow(), &RouteCache::default(), Instant::now());

        let mut sync = SyncStream::open(channel, open, requests).await?;
        let first_response = sync.next().await?;
        Ok(tonic::Response::new(Self {
            session,
            sync,
            first_response,
        }))
    }
}

impl WriteSenders {
    fn apply(&self, outcome: Outcome) {
        match outcome {
            Outcome::Nothing => {}
            Outcome::Active => tracing::info!("active: syncing instances to the registry"),
            Outcome::Standby => {
                tracing::info!("standby: waiting for the registry to activate this controller");
                self.clear();
            }
            Outcome::Committed {
                service,
                gates,
                rejected,
            } => {
                tracing::debug!(%service, rejected = rejected.len(), "committed");
                let warn = |(pod, cause)| {
                    let warning = Warning {
                        reason: "RegistrationRejected",
                        message: format!("Not registered: {cause}"),
                    };
                    Write::Warn(pod, warning)
                };
                replace_writes(
                    &self.gates,
                    &service,
                    gates.into_iter().map(Write::OpenGate),
                );
                replace_writes(&self.rejections, &service, rejected.into_iter().map(warn));
            }
        }
    }

    /// Drops the writes for services that no longer have Pods. The registry sends no more responses
    /// about those services, so their writes would otherwise stay forever.
    fn retain_services(&self, sets: &Sets) {
        if let Ok(sets) = sets {
            self.retain(|service| sets.services.contains_key(service));
        }
    }

    fn clear(&self) {
        self.retain(|_| false);
    }

    fn retain(&self, keep: impl Fn(&str) -> bool) {
        for desired in [&self.gates, &self.rejections] {
            desired.send_if_modified(|desired| {
                let before = desired.len();
                desired.retain(|service, _| keep(service));
                desired.len() < before
            });
        }
    }
}

fn replace_writes(
    desired: &watch::Sender<DesiredWrites>,
    service: &str,
    writes: impl Iterator<Item = Write>,
) {
    let writes: Vec<Write> = writes.collect();
    desired.send_if_modified(|desired| {
        if writes.is_empty() {
            return desired.remove(service).is_some();
        }
        desired.insert(service.to_owned(), writes);
        true
    });
}

/// Returns the hostname, which in Kubernetes is the Pod name.
fn host_name() -> String {
    let name =
        std::env::var("HOSTNAME").or_else(|_| std::fs::read_to_string("/proc/sys/kernel/hostname"));
    name.map_or_else(|_| "unknown".to_owned(), |name| name.trim().to_owned())
}
