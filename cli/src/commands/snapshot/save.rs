//! `trimtab snapshot save`: saves the state of the registry, or of a stopped replica, to a file.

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
The file has every change that was confirmed before the command. The registry accepts changes
meanwhile.

Without a quorum, stop a replica and save its --data-dir, which has its whole log. If it must keep
running, use --allow-stale. The file appears only when it is complete and was checked.

With - as the file, the snapshot goes to stdout and its description to stderr.

Examples:
  trimtab snapshot save registry.snap
  trimtab snapshot save registry.snap --force
  trimtab snapshot save - | gzip > registry.snap.gz
  trimtab snapshot save survivor.snap --endpoints 10.0.0.2:7070 --allow-stale
  trimtab snapshot save survivor.snap --data-dir /var/lib/trimtab";

/// The default time to find a replica with a quorum. A replica without a quorum takes 3 seconds to
/// answer.
const SAVE_DEADLINE: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(super) struct SaveArgs {
    /// The file to write, or - for stdout
    file: PathBuf,

    /// Overwrite an existing file, or write to a pipe or a device. A link is followed
    #[arg(long)]
    force: bool,

    /// Without a quorum, save the state of the replica that answers. With --data-dir, save a
    /// damaged log up to the damage. The latest changes may be missing
    #[arg(long)]
    allow_stale: bool,

    /// Read the data directory of a stopped replica instead of asking the registry
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
}

pub(super) async fn run(args: &SaveArgs, context: &Context) -> Result<(), CliError> {
    let mut target = Target::open(&args.file, args.force)?;
    let damage = match &args.data_dir {
        Some(directory) => from_directory(directory, args.allow_stale, &mut target)?,
        None => {
            let admin = match context.timeout() {
                Some(_) => context.admin.clone(),
                None => context.admin.clone().with_timeout(SAVE_DEADLINE),
            };
            from_registry(&admin, args.allow_stale, &mut target).await?;
            None
        }
    };

    let is_stdout = target.is_stdout();
    let snapshot = target.finish().map_err(to_cli_error)?;

    let info =
        SnapshotInfo::file(args.file.display().to_string(), &snapshot).with_damage(damage.as_ref());
    context.output.warnings(&info.warnings());
    if is_stdout {
        let text = info.to_text();
        context.output.final_report("saved", &info, text.trim_end());
        return Ok(());
    }
    context.output.result(&info, SnapshotInfo::to_text)
}

async fn from_registry(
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

/// Writes the state in the data directory of a stopped replica to `target`. Returns the damage of
/// the directory, if it has any.
fn from_directory(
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
