//! `trimtab snapshot restore`: creates the data directory of a new cluster with one replica, from a
//! file.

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
The new cluster has one replica. Start it with `trimtab serve`. Never start replicas of the old
cluster again: the two clusters refuse each other.

Restore on one machine only: each restore creates another cluster. Start the other replicas with
empty directories and --join, and add them with `trimtab cluster add`.

Callers accept the restored routes because their revisions are increased by --bump-revision. To
restore the same file a second time, use a larger --bump-revision.

Examples:
  trimtab snapshot restore registry.snap --data-dir /var/lib/trimtab
  trimtab snapshot restore registry.snap --data-dir four.data --id 4 --advertise 10.0.0.4:7070
  trimtab snapshot restore registry.snap --data-dir /var/lib/trimtab --bump-revision 2000000000";

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// The snapshot file, or - for stdin
    file: PathBuf,

    /// The directory to create: new or empty
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// The new replica's number in its cluster
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,

    /// The address at which others reach the new replica
    #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_LISTEN)]
    advertise: String,

    /// Added to all revisions. Must be more than the number of changes since the snapshot
    #[arg(long, value_name = "REVISIONS", default_value_t = REVISION_BUMP, value_parser = clap::value_parser!(u64).range(1..))]
    bump_revision: u64,

    // Not a doc comment, because rustdoc would treat the bracket as a link.
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        help = "How long the new cluster waits for instances to register before it serves callers. Callers keep their last routes meanwhile [default: 15s]"
    )]
    settle_time: Option<Duration>,
}

/// The output after the restore.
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
    let info = SnapshotInfo::file(args.file.display().to_string(), &snapshot);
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
        "start it: trimtab serve --id {} --advertise {} --data-dir {}",
        restored.replica, args.advertise, restored.data_dir
    ));
    output.note(
        "do not restore on the other machines: each restore creates another cluster. Start them with empty directories and --join",
    );
    output.note(
        "with TLS, identities that were revoked after the snapshot have their rights again. Then revoke them: trimtab auth revoke IDENTITY. Old audit files list them: grep '\"revoke ' FILE",
    );
    Ok(())
}
