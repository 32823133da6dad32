//! `trimtab link`: imports the instances of some services from the registry of another region.
//!
//! The link is a caller of the other registry ([`import`]), and a source of instances for the local
//! registry ([`sync`]).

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

/// How often the link asks which services allow it.
const LIST_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) const EXAMPLES: &str = "\
It imports each service that allows the link, and follows that list while it runs. The ready
instances of such a service in the other region appear here as one more group. That group never has
weight. It gets calls only while no local group has a ready instance. Allow the link only in
services whose other region can take the load of both.

The command runs until it is stopped, and two copies can run side by side. With TLS, both regions
use one CA, and the link needs the certificate source/link.REGION.

Examples:
  trimtab link west --from registry.west.example.com:7070
  trimtab source allow cart link.west";

#[derive(Debug, Args)]
pub(crate) struct LinkArgs {
    /// A name for the other region. The link and its groups are called link.REGION
    region: String,

    /// The replicas of the other region's registry, separated by commas
    #[arg(long, value_name = "HOST:PORT")]
    from: String,
}

/// What the tasks of one link share.
#[derive(Debug)]
struct Link {
    /// The name of the link as a source, such as `link.west`.
    name: String,
    /// What to import, by service.
    desired: watch::Sender<BTreeMap<String, DesiredImport>>,
}

/// What the link wants the local registry to have for one service.
#[derive(Clone, Debug, Default)]
struct DesiredImport {
    /// The instances to import. `None` until the other registry has answered.
    instances: Option<InstanceSet>,
    /// Why these instances may be old.
    problem: Option<String>,
}

/// The instances of one service. The writer compares pointers to see whether it has sent a set.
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
        // The first write removes the imports of all other services, so the list of allowed
        // services must be known before the writer starts.
        let (allowed_tx, allowed_rx) = watch::channel(link.allowed_services(&local).await?);
        link.set_services(&allowed_rx.borrow());

        // These four tasks run for as long as the link works. A task returns only with an error
        // that a retry cannot cure, and that error ends the command.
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

/// Returns only if both clients reach the same registry. The other region may be unreachable at the
/// start, so this runs beside the imports.
async fn reject_self_link(from: &str, local: &AdminClient, remote: &AdminClient) -> CliError {
    loop {
        match tokio::try_join!(local.cluster_id(), remote.cluster_id()) {
            Ok((local_id, remote_id)) if local_id == remote_id => {
                let message = format!("--from {from} names the registry of this region");
                return CliError::new(ErrorReason::InvalidArgument, message)
                    .hint("name the other region with --from, and this one with --endpoints");
            }
            // The registries differ, as they should. Returning would end the link.
            Ok(_) => return std::future::pending().await,
            Err(_) => sleep(RETRY_BACKOFF).await,
        }
    }
}

impl Link {
    /// Returns the services that allow this link. Retries until the local registry answers, unless
    /// it denies the permission.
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
                    warn!(%error, "the local registry does not answer, and the link tries again")
                }
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Polls the services that allow the link, and publishes each change on `allowed_tx`. Returns
    /// only if the link may not read the list any more.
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
        info!(?services, "these services allow the link");
        self.desired.send_modify(|desired| {
            desired.retain(|service, _| services.contains(service));
            for service in services {
                desired.entry(service.clone()).or_default();
            }
        });
    }

    /// Runs one import for each service that allows the link, and aborts the import of a service
    /// that no longer does.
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

            // Polling `imports` is what runs them. An import ends only when it is aborted.
            tokio::select! {
                Ok(()) = allowed_rx.changed() => {}
                Some(_aborted) = imports.next() => {}
                else => std::future::pending().await,
            }
        }
    }
}
