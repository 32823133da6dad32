//! `trimtab snapshot`: backs up, inspects and restores the registry's state.

mod info;
mod inspect;
mod restore;
mod save;
mod target;

use std::io;
use std::path::Path;

use clap::{Args, Subcommand};
use trimtab_server::raft::backup::error::BackupError;
use trimtab_server::raft::backup::file::SnapshotFile;
use trimtab_server::raft::storage::error::StorageError;

use self::inspect::InspectArgs;
use self::restore::RestoreArgs;
use self::save::SaveArgs;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::help;

pub(crate) const EXAMPLES: &str = "\
A snapshot contains all routes, groups, instances and history as of one revision. Restoring it
always creates a new cluster, so it can't be used to replace a replica in an existing one. For the
full procedure, see docs/guides/disaster-recovery.md.

Examples:
  trimtab snapshot save registry.snap                        back up the running registry
  trimtab snapshot inspect registry.snap
  trimtab snapshot inspect --data-dir /var/lib/trimtab       inspect a stopped replica
  trimtab snapshot save registry.snap --data-dir /var/lib/trimtab
  trimtab snapshot restore registry.snap --data-dir /var/lib/trimtab-new";

#[derive(Debug, Args)]
pub(crate) struct SnapshotArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Save a snapshot of the running registry or a stopped replica
    #[command(after_help = save::EXAMPLES, args = help::timeout(save::TIMEOUT_HELP))]
    Save(SaveArgs),
    /// Summarize a snapshot file or a stopped replica's data directory
    #[command(after_help = inspect::EXAMPLES, args = help::hide(help::REGISTRY_OPTIONS))]
    Inspect(InspectArgs),
    /// Restore a snapshot into a new cluster's data directory
    #[command(after_help = restore::EXAMPLES, args = help::hide(help::REGISTRY_OPTIONS))]
    Restore(RestoreArgs),
}

impl SnapshotArgs {
    /// Returns whether the command contacts the registry.
    pub(crate) fn uses_registry(&self) -> bool {
        matches!(&self.command, Command::Save(args) if args.data_dir.is_none())
    }
}

pub(crate) async fn run(args: &SnapshotArgs, context: &Context) -> Result<(), CliError> {
    match &args.command {
        Command::Save(args) => save::run(args, context).await,
        Command::Inspect(args) => inspect::run(args, context.output),
        Command::Restore(args) => restore::run(args, context.output),
    }
}

/// Reads and verifies a snapshot from `path`, or from stdin if it's `-`.
fn read_file(path: &Path) -> Result<SnapshotFile, CliError> {
    let read = if path == Path::new("-") {
        SnapshotFile::read_from(io::stdin().lock(), None, Path::new("stdin"))
    } else {
        SnapshotFile::read(path)
    };
    read.map_err(to_cli_error)
}

/// Converts a backup error, reporting failed preconditions as [`ErrorReason::Rejected`].
fn to_cli_error(error: BackupError) -> CliError {
    let is_rejection = matches!(
        error,
        BackupError::Exists { .. }
            | BackupError::NotEmpty { .. }
            | BackupError::BumpOutOfRange { .. }
            | BackupError::Storage(StorageError::InUse { .. } | StorageError::NoLog { .. })
    );
    let reason = if is_rejection {
        ErrorReason::Rejected
    } else {
        ErrorReason::Failed
    };
    CliError::new(reason, error.to_string())
}
