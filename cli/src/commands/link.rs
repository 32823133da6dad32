//! `trimtab link`: imports instances from another region's registry for failover.
//!
//! A link acts as a caller toward the remote registry and as a source toward the local one. One
//! [`import`] future per service watches the remote view and publishes the desired instances, which
//! [`sync`] writes to the local registry. The last known instances are kept while the remote
//! registry is unreachable.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::StreamExt as _;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};
use trimtab_admin::AdminClient;
use trimtab_client::Error;
use trimtab_client::registry::Replicas;
use trimtab_proto::link::PREFIX;
use trimtab_proto::v1::SourceInstance;
use trimtab_registry::source::SourceName;

use crate::args::GlobalArgs;
use crate::error::{CliError, ErrorReason};
use crate::logging::{self, LogFormat};
use crate::signals::shutdown_requested;

mod import;
mod release;
mod sync;

const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// How often to poll for the services that allow this link.
const LIST_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) const EXAMPLES: &str = "\
Imports every service that allows the link, picking up changes to that list as it runs. A service's
ready instances in the remote region appear locally as an extra group, which never has weight and
only receives traffic when no local group has a ready instance. Only allow the link for services
whose remote region can handle both regions' load.

The command runs until it is stopped, and you can run two copies for redundancy. With TLS, both
regions must share a CA, and the link needs a source/link.REGION certificate.

Examples:
  trimtab link west --from registry.west.example.com:7070
  trimtab source allow cart link.west";

#[derive(Debug, Args)]
pub(crate) struct LinkArgs {
    /// Name for the remote region. The link and its groups are named link.REGION
    region: String,

    /// Comma-separated addresses of the remote registry's replicas
    #[arg(long, value_name = "HOST:PORT")]
    from: String,
}

/// State shared by a link's tasks.
#[derive(Debug)]
struct Link {
    /// The link's source name, such as `link.west`.
    name: String,
    /// Desired imports, keyed by service.
    desired: watch::Sender<BTreeMap<String, DesiredImport>>,
}

/// The desired state of one imported service in the local registry.
#[derive(Clone, Debug, Default)]
struct DesiredImport {
    /// Instances to import, or `None` until the remote registry responds.
    instances: Option<InstanceSet>,
    /// Why `instances` may be stale, if there is a problem.
    problem: Option<String>,
}

/// A service's imported instances. The sync task compares `Arc` pointers to avoid resending an
/// unchanged set.
type InstanceSet = Arc<[SourceInstance]>;

pub(crate) async fn run(args: &LinkArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let name = format!("{PREFIX}{}", args.region.trim_start_matches(PREFIX));
    SourceName::parse(&name)
        .map_err(|error| CliError::new(ErrorReason::InvalidArgument, error.to_string()))?;

    let local_replicas = global.replicas()?;
    let mut remote_replicas = Replicas::parse(&args.from)?;
    if let Some(credentials) = global.credentials()? {
        remote_replicas = remote_replicas.with_tls(&credentials);
    }
    let local = AdminClient::new(local_replicas.clone());
    let remote = AdminClient::new(remote_replicas);

    logging::start("info", LogFormat::Text)?;
    let stopped = shutdown_requested()?;
    let link = Link {
        name,
        desired: watch::Sender::default(),
    };

    let work = async {
        // Fetch the allowed services before syncing to the local registry. The first sync removes
        // the imported instances of any service missing from the list.
        let (allowed_tx, allowed_rx) = watch::channel(link.allowed_services(&local).await?);
        link.set_services(&allowed_rx.borrow());

        // These futures only complete on a non-retryable error, which terminates the command.
        let error = tokio::select! {
            error = link.poll_allowed_services(&local, &allowed_tx) => error,
            never = link.import_all(allowed_rx, &local, &remote) => match never {},
            error = sync::run_writer(&link, local_replicas, global) => error,
            error = reject_self_link(&args.from, &local, &remote) => error,
        };
        Err(error)
    };
    tokio::select! {
        () = stopped => Ok(()),
        result = work => result,
    }
}

/// Resolves with an error if both clients point to the same registry, and never resolves otherwise.
///
/// The remote region may be unreachable on startup, so this check runs alongside the imports
/// instead of blocking them.
async fn reject_self_link(from: &str, local: &AdminClient, remote: &AdminClient) -> CliError {
    loop {
        match tokio::try_join!(local.cluster_id(), remote.cluster_id()) {
            Ok((local_id, remote_id)) if local_id == remote_id => {
                let message = format!("--from {from} points to the local registry");
                return CliError::new(ErrorReason::InvalidArgument, message).hint(
                    "set --from to the remote region's registry and --endpoints to the local \
                         one",
                );
            }
            // The registries are distinct. Stay pending, since returning would stop the link.
            Ok(_) => return std::future::pending().await,
            Err(_) => sleep(RETRY_BACKOFF).await,
        }
    }
}

impl Link {
    /// Returns the services that allow this link, retrying every error except permission denied.
    async fn allowed_services(&self, local: &AdminClient) -> Result<BTreeSet<String>, CliError> {
        loop {
            match local.sources().await {
                Ok(list) => {
                    let services = list
                        .allowed
                        .into_iter()
                        .filter(|allowed| allowed.source == self.name)
                        .map(|allowed| allowed.service)
                        .collect();
                    return Ok(services);
                }
                Err(error @ Error::PermissionDenied(_)) => return Err(error.into()),
                Err(error) => {
                    warn!(%error, "local registry unavailable; retrying")
                }
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Polls for the services that allow this link and publishes changes to `allowed_tx`.
    ///
    /// Only returns if the link loses permission to list them.
    async fn poll_allowed_services(
        &self,
        local: &AdminClient,
        allowed_tx: &watch::Sender<BTreeSet<String>>,
    ) -> CliError {
        loop {
            sleep(LIST_INTERVAL).await;
            match self.allowed_services(local).await {
                Ok(services) if services == *allowed_tx.borrow() => {}
                Ok(services) => {
                    self.set_services(&services);
                    allowed_tx.send_replace(services);
                }
                Err(error) => return error,
            }
        }
    }

    fn set_services(&self, services: &BTreeSet<String>) {
        info!(?services, "updated the list of services to import");
        self.desired.send_modify(|desired| {
            desired.retain(|service, _| services.contains(service));
            for service in services {
                desired.entry(service.clone()).or_default();
            }
        });
    }

    /// Keeps one import running per allowed service, starting and aborting imports as the list
    /// changes.
    async fn import_all(
        &self,
        mut allowed_rx: watch::Receiver<BTreeSet<String>>,
        local: &AdminClient,
        remote: &AdminClient,
    ) -> Infallible {
        let mut imports = FuturesUnordered::new();
        let mut running = BTreeMap::<String, AbortHandle>::new();
        loop {
            let services = allowed_rx.borrow_and_update().clone();
            for (service, import) in &running {
                if !services.contains(service) {
                    import.abort();
                }
            }
            running.retain(|_, import| !import.is_aborted());

            for service in services {
                running.entry(service.clone()).or_insert_with(|| {
                    let (import, handle) =
                        abortable(async move { import::run(self, &service, local, remote).await });
                    imports.push(import);
                    handle
                });
            }

            // The imports aren't spawned, so they must be polled here. They only complete when
            // aborted.
            tokio::select! {
                Ok(()) = allowed_rx.changed() => {}
                Some(_aborted) = imports.next() => {}
                else => std::future::pending().await,
            }
        }
    }
}
