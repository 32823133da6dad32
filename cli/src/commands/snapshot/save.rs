//! `trimtab snapshot save`: takes a snapshot of the running registry or a stopped replica.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use trimtab_admin::AdminClient;
use trimtab_server::raft::backup::data_dir::{Damage, StoppedReplica};
use trimtab_server::raft::backup::format;
use trimtab_server::raft::entry::encode_state;

use super::info::SnapshotInfo;
use super::target::Target;
use super::to_cli_error;
use crate::context::Context;
use crate::error::CliError;

pub(super) const EXAMPLES: &str = "\
The snapshot includes every change committed before the command started, and saving it doesn't block
new changes. The file only appears once it is complete and verified.

If the cluster has lost quorum, stop a replica and save its --data-dir, which contains its full log.
If the replica must keep running, use --allow-stale.

If FILE is -, the snapshot is written to stdout and its summary to stderr.

Examples:
  trimtab snapshot save registry.snap
  trimtab snapshot save registry.snap --force
  trimtab snapshot save - | gzip > registry.snap.gz
  trimtab snapshot save survivor.snap --endpoints 10.0.0.2:7070 --allow-stale
  trimtab snapshot save survivor.snap --data-dir /var/lib/trimtab";

pub(super) const TIMEOUT_HELP: &str = "Timeout for starting the download [default: 10s]";

/// Default timeout for finding a replica that has a quorum. Each attempt on a replica without a
/// quorum takes 3 seconds.
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(super) struct SaveArgs {
    /// Output file, or - for stdout
    file: PathBuf,

    /// Overwrite an existing file, or write to a pipe or device. Follows symlinks
    #[arg(long)]
    force: bool,

    /// Allow a snapshot that may be missing recent changes, taken from a replica without a quorum
    /// or, with --data-dir, from the intact part of a damaged log
    #[arg(long)]
    allow_stale: bool,

    /// Read a stopped replica's data directory instead of contacting the registry
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
}

pub(super) async fn run(args: &SaveArgs, context: &Context) -> Result<(), CliError> {
    let mut target = Target::open(&args.file, args.force)?;
    let damage = match &args.data_dir {
        Some(directory) => save_from_directory(directory, args.allow_stale, &mut target)?,
        None => {
            let admin = match context.timeout() {
                Some(_) => context.admin.clone(),
                None => context.admin.clone().with_timeout(SAVE_TIMEOUT),
            };
            save_from_registry(&admin, args.allow_stale, &mut target).await?;
            None
        }
    };

    let is_stdout = target.is_stdout();
    let snapshot = target.finish().map_err(to_cli_error)?;

    let info = SnapshotInfo::from_file(args.file.display().to_string(), &snapshot)
        .with_damage(damage.as_ref());
    context.output.warnings(&info.warnings());
    if is_stdout {
        let text = info.to_text();
        context.output.final_report("saved", &info, text.trim_end());
        return Ok(());
    }
    context.output.result(&info, SnapshotInfo::to_text)
}

async fn save_from_registry(
    admin: &AdminClient,
    allow_stale: bool,
    target: &mut Target,
) -> Result<(), CliError> {
    let mut download = admin.save_snapshot(allow_stale).await?;
    while let Some(chunk) = download.next().await? {
        target.write(&chunk)?;
    }
    Ok(())
}

/// Writes a stopped replica's state to `target`, and returns any damage found in its directory.
fn save_from_directory(
    directory: &Path,
    allow_stale: bool,
    target: &mut Target,
) -> Result<Option<Damage>, CliError> {
    let replica = if allow_stale {
        StoppedReplica::read_up_to_damage(directory).map_err(to_cli_error)?
    } else {
        StoppedReplica::read(directory).map_err(to_cli_error)?
    };

    let header = replica.header(SystemTime::now().into());
    let state = encode_state(&replica.state.membership, &replica.state.registry);
    for chunk in format::encode(&header, state) {
        target.write(&chunk)?;
    }
    Ok(replica.damage)
}
