//! `trimtab snapshot restore`: creates a new single-replica cluster from a snapshot.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use trimtab_registry::replica::ReplicaId;
use trimtab_server::config::DEFAULT_LISTEN;
use trimtab_server::config::addresses::check_address;
use trimtab_server::raft::backup::restore::{
    DEFAULT_SETTLE_TIME, REVISION_BUMP, RestoreOptions, restore,
};
use trimtab_server::raft::backup::summary::{Summary, summarize};

use super::info::{SnapshotInfo, contents};
use super::{read_file, to_cli_error};
use crate::error::{CliError, ErrorReason};
use crate::output::Output;

pub(super) const EXAMPLES: &str = "\
Creates a single-replica cluster, which you then start with `trimtab serve`. Never restart the old
cluster's replicas, because the two clusters reject each other.

Each restore creates a separate cluster, so run it on only one machine. Start the other replicas
with --join and an empty data directory, then add them with `trimtab cluster add`.

Revisions are increased by --bump-revision so that callers accept the restored routes. Use a larger
value if you restore the same snapshot again.

Examples:
  trimtab snapshot restore registry.snap --data-dir /var/lib/trimtab
  trimtab snapshot restore registry.snap --data-dir four.data --id 4 --advertise 10.0.0.4:7070
  trimtab snapshot restore registry.snap --data-dir /var/lib/trimtab --bump-revision 2000000000";

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// Snapshot file, or - for stdin
    file: PathBuf,

    /// Data directory to restore into. Must be empty or not exist
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// ID for the new replica
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,

    /// Address at which peers and clients can reach the new replica
    #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_LISTEN)]
    advertise: String,

    /// Amount to add to all revisions. Must exceed the number of changes since the snapshot
    #[arg(long, value_name = "REVISIONS", default_value_t = REVISION_BUMP, value_parser = clap::value_parser!(u64).range(1..))]
    bump_revision: u64,

    // The help text isn't a doc comment because rustdoc would parse its brackets as a link.
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        help = "How long the new cluster waits for instances to register before serving callers, \
             which keep their last known routes until then [default: 15s]"
    )]
    settle_time: Option<Duration>,
}

#[derive(Debug, Serialize)]
struct RestoreReport {
    data_dir: String,
    cluster_id: String,
    replica: u64,
    revision: u64,
    services: u64,
    groups: u64,
    instances: u64,
}

pub(super) fn run(args: &RestoreArgs, output: Output) -> Result<(), CliError> {
    check_address("--advertise", &args.advertise)
        .map_err(|error| CliError::new(ErrorReason::InvalidArgument, error.to_string()))?;

    let snapshot = read_file(&args.file)?;
    let info = SnapshotInfo::from_file(args.file.display().to_string(), &snapshot);
    let Summary {
        services,
        groups,
        instances,
    } = summarize(&snapshot.state.registry);

    let plan = RestoreOptions {
        replica_id: ReplicaId(args.id),
        advertise: args.advertise.clone(),
        revision_bump: args.bump_revision,
        settle: args.settle_time.unwrap_or(DEFAULT_SETTLE_TIME),
    };
    let cluster = restore(snapshot, &args.data_dir, &plan).map_err(to_cli_error)?;
    output.warnings(&info.warnings());

    let restored = RestoreReport {
        data_dir: args.data_dir.display().to_string(),
        cluster_id: format!("{:016x}", cluster.identity.cluster_id),
        replica: args.id,
        revision: cluster.revision.0,
        services,
        groups,
        instances,
    };
    output.result(&restored, |restored| {
        format!(
            "restored {} into {}\nreplica {} of the new cluster {}, from revision {}\n",
            contents(services, groups, instances),
            restored.data_dir,
            restored.replica,
            restored.cluster_id,
            restored.revision
        )
    })?;

    output.note(&format!(
        "to start the replica: trimtab serve --id {} --advertise {} --data-dir {}",
        restored.replica, args.advertise, restored.data_dir
    ));
    output.note(
        "start the other replicas with --join and an empty data directory. Don't restore on them \
         too, because each restore creates a separate cluster",
    );
    output.note(
        "if you use TLS, identities revoked since the snapshot have regained access. Revoke them \
         again with `trimtab auth revoke IDENTITY`. To find them in the old audit files: grep \
         '\"revoke ' FILE",
    );
    Ok(())
}
