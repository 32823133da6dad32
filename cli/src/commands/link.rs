//! `trimtab link`: imports the instances of some services from the registry of another region.
//!
//! It is a caller there ([`import`]), and a source here ([`sync`]).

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
use crate::error::{CliError, ExitCode};
use crate::logging::{self, LogFormat};
use crate::signals::asked_to_stop;

mod import;
mod release;
mod sync;

const RETRY_AFTER: Duration = Duration::from_secs(1);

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
    /// Such as `link.west`.
    name: String,
    /// What to import, by service.
    wanted: watch::Sender<BTreeMap<String, Wanted>>,
}

#[derive(Clone, Debug, Default)]
struct Wanted {
    /// `None` before the other registry has answered.
    instances: Option<Set>,
    /// Why these instances may be old.
    problem: Option<String>,
}

/// The instances of one service. The writer compares pointers to see whether it has sent a set.
type Set = Arc<[SourceInstance]>;

pub(crate) async fn run(args: &LinkArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let name = format!("{PREFIX}{}", args.region.trim_start_matches(PREFIX));
    SourceName::parse(&name)
        .map_err(|error| CliError::new(ExitCode::InvalidArgument, error.to_string()))?;

    let local_replicas = global.replicas()?;
    let mut remote_replicas = Replicas::parse(&args.from)?;
    if let Some(credentials) = global.credentials()? {
        remote_replicas = remote_replicas.with_tls(&credentials);
    }
    let here = AdminClient::new(local_replicas.clone());
    let there = AdminClient::new(remote_replicas);

    logging::start("info", LogFormat::Text)?;
    let stopped = asked_to_stop()?;
    let link = Link {
        name,
        wanted: watch::Sender::default(),
    };

    let work = async {
        // The first write removes the imports of all other services, so it needs the list.
        let (allowed, listed) = watch::channel(link.allowed_services(&here).await?);
        link.set_services(&listed.borrow());

        Err(tokio::select! {
            error = link.follow_list(&here, &allowed) => error,
            never = link.import_all(listed, &here, &there) => match never {},
            error = sync::keep_writing(&link, local_replicas, global) => error,
            error = refuse_own_registry(&args.from, &here, &there) => error,
        })
    };
    tokio::select! {
        () = stopped => Ok(()),
        result = work => result,
    }
}

/// Returns only if both clients reach the same registry. The other region may be unreachable at the
/// start, so this runs beside the imports.
async fn refuse_own_registry(from: &str, here: &AdminClient, there: &AdminClient) -> CliError {
    loop {
        match tokio::try_join!(here.cluster_id(), there.cluster_id()) {
            Ok((own, other)) if own == other => {
                let message = format!("--from {from} names the registry of this region");
                return CliError::new(ExitCode::InvalidArgument, message)
                    .hint("name the other region with --from, and this one with --endpoints");
            }
            Ok(_) => return std::future::pending().await,
            Err(_) => sleep(RETRY_AFTER).await,
        }
    }
}

impl Link {
    /// Asks the local registry until it answers.
    async fn allowed_services(&self, here: &AdminClient) -> Result<BTreeSet<String>, CliError> {
        loop {
            match here.sources().await {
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
            sleep(RETRY_AFTER).await;
        }
    }

    /// Keeps `allowed` current. Returns only if the link may not read the list any more.
    async fn follow_list(
        &self,
        here: &AdminClient,
        allowed: &watch::Sender<BTreeSet<String>>,
    ) -> CliError {
        loop {
            sleep(LIST_INTERVAL).await;
            match self.allowed_services(here).await {
                Ok(services) if services == *allowed.borrow() => {}
                Ok(services) => {
                    self.set_services(&services);
                    allowed.send_replace(services);
                }
                Err(error) => return error,
            }
        }
    }

    fn set_services(&self, services: &BTreeSet<String>) {
        info!(?services, "these services allow the link");
        self.wanted.send_modify(|wanted| {
            wanted.retain(|service, _| services.contains(service));
            for service in services {
                wanted.entry(service.clone()).or_default();
            }
        });
    }

    /// Runs one import for each service of the list.
    async fn import_all(
        &self,
        mut listed: watch::Receiver<BTreeSet<String>>,
        here: &AdminClient,
        there: &AdminClient,
    ) -> Infallible {
        let mut imports = FuturesUnordered::new();
        let mut running = BTreeMap::<String, AbortHandle>::new();
        loop {
            let services = listed.borrow_and_update().clone();
            running.retain(|service, import| {
                if !services.contains(service) {
                    import.abort();
                }
                !import.is_aborted()
            });

            for service in services {
                running.entry(service.clone()).or_insert_with(|| {
                    let (import, handle) =
                        abortable(async move { import::follow(self, &service, here, there).await });
                    imports.push(import);
                    handle
                });
            }

            tokio::select! {
                Ok(()) = listed.changed() => {}
                Some(_aborted) = imports.next() => {}
                else => std::future::pending().await,
            }
        }
    }
}
