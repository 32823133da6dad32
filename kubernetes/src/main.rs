//! The sync controller, which registers a Kubernetes cluster's Pods as Trimtab instances.
//!
//! ```text
//! apiserver::watch ─► pod ─► inventory ─► session ─► registry
//!                              │ warnings    │ gates, rejections
//!                              └─────────────┴─► apiserver::writes
//! ```
//!
//! The controller sends each service's complete instance set to the registry's leader. It opens a
//! Pod's readiness gate only after the instance has been committed as ready, and never removes
//! instances from a namespace that it can't read. `argo` also reads the inventory, to keep routes
//! in step with Argo Rollouts.
//!
//! `pod`, `inventory`, `session` and `route_cache` perform no I/O. The other modules run as
//! separate tasks connected by watch channels, so a slow API server never delays heartbeats.

mod apiserver;
mod argo;
mod args;
mod inventory;
mod logging;
mod pod;
mod probe;
mod registry;
mod route_cache;
mod service;
mod session;

use std::error::Error;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;

use clap::{CommandFactory, FromArgMatches};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::args::Args;
use crate::inventory::Inventory;
use crate::registry::Registry;

fn main() -> ExitCode {
    match start() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _closed = writeln!(io::stderr(), "error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn start() -> Result<(), Box<dyn Error>> {
    let matches = Args::command().get_matches();
    if matches.get_flag(args::MAN) {
        return Ok(clap_mangen::Man::new(Args::command()).render(&mut io::stdout())?);
    }

    let args = Args::from_arg_matches(&matches)?;
    logging::start(args.log_format)?;

    // Use two threads so that parsing a large Pod list can't delay heartbeats.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let result = runtime.block_on(run(args));
    // Don't let a hung DNS lookup delay exit.
    runtime.shutdown_background();
    result
}

async fn run(args: Args) -> Result<(), Box<dyn Error>> {
    let shutdown = trimtab_client::shutdown_signal()?;
    let registry = Registry::new(&args)?;
    let client = apiserver::client().await?;
    tracing::info!(
        version = %env!("CARGO_PKG_VERSION"),
        source = %args.source,
        namespaces = %args.namespaces.join(","),
        "starting"
    );

    let mut inventory = Inventory::new(args.namespaces.clone());
    inventory.groups_by_template = args.argo_rollouts;
    let (sets, latest_sets) = watch::channel(Err(inventory.problem().unwrap_or_default()));

    let mut tasks = JoinSet::new();
    let [warnings, gates, rejections] = std::array::from_fn(|_| {
        let (sender, desired) = watch::channel(Default::default());
        tasks.spawn(apiserver::writes::reconcile(client.clone(), desired));
        sender
    });

    if args.argo_rollouts {
        let controller = Arc::new(argo::Controller {
            client: client.clone(),
            admin: registry.admin(),
            source: args.source,
            sets: latest_sets.clone(),
            is_active: registry.is_active.subscribe(),
            written_events: Default::default(),
            rejections: Default::default(),
        });
        for namespace in args.namespaces {
            tasks.spawn(Arc::clone(&controller).run(namespace));
        }
    }

    tasks.spawn(apiserver::watch::run(client, inventory, sets, warnings));
    let probe = probe::serve(args.health_probe_address, Arc::clone(&registry.accepted));
    tasks.spawn(registry.sync(latest_sets, gates, rejections));

    tokio::select! {
        () = shutdown => {
            tracing::info!("shutting down; instances remain registered");
            Ok(())
        }
        error = probe => Err(format!("failed to listen on --health-probe-address: {error}").into()),
        ended = tasks.join_next() => Err(format!("background task exited unexpectedly: {ended:?}").into()),
    }
}
