//! The sync: registers the Pods of a Kubernetes cluster as the instances of one source.
//!
//! ```text
//! apiserver::watch ─► pod ─► inventory ─► session ─► registry
//!                              │ warnings    │ gates, refusals
//!                              └─────────────┴─► apiserver::writes
//! ```
//!
//! `argo` also reads the inventory. It makes the routes follow the Rollouts of Argo.
//!
//! `pod`, `inventory`, `session` and `route_cache` do no I/O. The other modules run as separate tasks and
//! share only their newest values. So a slow apiserver delays no heartbeat.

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

    // One thread can parse a long list of Pods while the other sends heartbeats.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let result = runtime.block_on(run(args));
    // A DNS lookup that hangs must not delay the exit.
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
            tracing::info!("stopping; the instances stay registered");
            Ok(())
        }
        error = probe => Err(format!("cannot listen on --health-probe-address: {error}").into()),
        ended = tasks.join_next() => Err(format!("a task of the sync ended: {ended:?}").into()),
    }
}
