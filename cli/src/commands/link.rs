//! `trimtab link`: imports the instances of some services from the registry of another region.
//!
//! It is a caller there ([`import`]), and a source here ([`sync`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;
use trimtab_admin::AdminClient;
use trimtab_client::Error;
use trimtab_client::registry::Replicas;
use trimtab_proto::link::PREFIX;
use trimtab_proto::v1::{AllowedNamespace, SourceInstance};
use trimtab_registry::name::ServiceName;
use trimtab_registry::source::SourceName;

use crate::args::GlobalArgs;
use crate::error::{CliError, ExitCode};
use crate::logging::{self, LogFormat};
use crate::signals::asked_to_stop;

mod import;
mod sync;

const RETRY_AFTER: Duration = Duration::from_secs(1);

pub(crate) const EXAMPLES: &str = "\
The ready instances of each named service in the other region appear here as one more group. That
group never has weight. It gets calls only while no local group has a ready instance. Name only
services whose other region can take the load of both.

An operator must first allow the link in each service. The command runs until it is stopped, and two
copies can run side by side. Each copy must name all services that allow the link. With TLS, both
regions use one CA, and the link needs the certificate source/link.REGION.

Examples:
  trimtab source allow cart link.west
  trimtab link west cart catalog --from registry.west.example.com:7070";

#[derive(Debug, Args)]
pub(crate) struct LinkArgs {
    /// A name for the other region. The link and its groups are called link.REGION
    region: String,

    /// The services to import
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,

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

/// Sets are compared by their pointers.
type Set = Arc<[SourceInstance]>;

pub(crate) async fn run(args: &LinkArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let invalid =
        |error: &dyn std::fmt::Display| CliError::new(ExitCode::InvalidArgument, error.to_string());
    let name = format!("{PREFIX}{}", args.region.trim_start_matches(PREFIX));
    SourceName::parse(&name).map_err(|error| invalid(&error))?;
    for service in &args.services {
        ServiceName::parse(service).map_err(|error| invalid(&error))?;
    }
    let (here, mut there) = (global.replicas()?, Replicas::parse(&args.from)?);
    if let Some(credentials) = global.credentials()? {
        there = there.with_tls(&credentials);
    }
    logging::start("info", LogFormat::Text)?;
    let stopped = asked_to_stop()?;
    let wanted = BTreeMap::from_iter(
        args.services
            .iter()
            .map(|service| (service.clone(), Wanted::default())),
    );
    let link = Link {
        name,
        wanted: watch::Sender::new(wanted.clone()),
    };
    let admins = (AdminClient::new(here.clone()), AdminClient::new(there));
    let imports = join_all(
        wanted
            .keys()
            .map(|service| import::follow(&link, service, &admins.0, &admins.1)),
    );
    let writes = async {
        require_all_named(&link.name, &args.services, &admins.0).await?;
        Err(sync::keep_writing(&link, here, global).await)
    };
    tokio::select! {
        () = stopped => Ok(()),
        _ = imports => Ok(()),
        result = writes => result,
    }
}

/// The copy that writes removes the imports of all services that it does not name. So a copy with
/// another list would end the failover of those services when it takes over.
async fn require_all_named(
    link: &str,
    named: &[String],
    here: &AdminClient,
) -> Result<(), CliError> {
    let list = loop {
        match here.sources().await {
            Ok(list) => break list,
            Err(error @ Error::PermissionDenied(_)) => return Err(error.into()),
            Err(error) => {
                warn!(%error, "the local registry does not answer, and the link tries again")
            }
        }
        sleep(RETRY_AFTER).await;
    };
    let mut allowed = list
        .allowed
        .into_iter()
        .filter(|allowed| allowed.source == link);
    match allowed.find(|allowed| !named.contains(&allowed.service)) {
        None => Ok(()),
        Some(AllowedNamespace { service, .. }) => Err(CliError::new(
            ExitCode::Refused,
            format!(
                "{service} allows {link}, but this command does not name it. Name all such services in one command, or run: trimtab source deny {service} {link}"
            ),
        )),
    }
}
