//! `trimtab link`: imports the instances of some services from the registry of another region.
//!
//! It is a caller there ([`import`]), and a source here ([`sync`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use clap::Args;
use futures_util::future::join_all;
use tokio::sync::watch;
use trimtab_admin::AdminClient;
use trimtab_client::registry::Replicas;
use trimtab_proto::link::PREFIX;
use trimtab_proto::v1::SourceInstance;
use trimtab_registry::name::ServiceName;
use trimtab_registry::source::SourceName;

use crate::args::GlobalArgs;
use crate::error::{CliError, ExitCode};
use crate::logging::{self, LogFormat};
use crate::signals::asked_to_stop;

mod import;
mod sync;

pub(crate) const EXAMPLES: &str = "\
The ready instances of each named service in the other region appear here as one more group. That
group never has weight. It gets calls only while no local group has a ready instance. Name only
services whose other region can take the load of both.

An operator must first allow the link in each service. The command runs until it is stopped, and two
copies can run side by side. With TLS, both regions use one CA, and the link needs the certificate
source/link.REGION.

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
    written: watch::Sender<Written>,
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

/// What this process has done in the local registry.
#[derive(Debug, Default)]
struct Written {
    /// Whether another copy of this link writes instead.
    is_standby: bool,
    /// The last set of each service, with the local revision that has it.
    sets: BTreeMap<String, (Set, u64)>,
}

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
        written: watch::Sender::default(),
    };
    let admins = (AdminClient::new(here.clone()), AdminClient::new(there));
    let imports = join_all(
        wanted
            .keys()
            .map(|service| import::follow(&link, service, &admins.0, &admins.1)),
    );
    tokio::select! {
        () = stopped => Ok(()),
        _ = imports => Ok(()),
        error = sync::keep_writing(&link, here, global) => Err(error),
    }
}
