//! `trimtab snapshot`: saves the registry's whole state to a file, and restores it.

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

pub(crate) const EXAMPLES: &str = "\
A snapshot has the routes, groups, instances and histories of one revision. It can only be restored
as a new cluster, not as a replica of the old one. docs/guides/disaster-recovery.md shows each step.

Examples:
  trimtab snapshot save registry.snap                        of the running registry
  trimtab snapshot inspect registry.snap
  trimtab snapshot inspect --data-dir /var/lib/trimtab       of a stopped replica
  trimtab snapshot save registry.snap --data-dir /var/lib/trimtab
  trimtab snapshot restore registry.snap --data-dir /var/lib/trimtab-new";

#[derive(Debug, Args)]
pub(crate) struct SnapshotArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write the state of the registry, or of a stopped replica, to a file
    #[command(after_help = save::EXAMPLES)]
    Save(SaveArgs),
    /// Show the contents of a snapshot file, or of the data directory of a stopped replica
    #[command(after_help = inspect::EXAMPLES)]
    Inspect(InspectArgs),
    /// Create the data directory of a new cluster from a snapshot file
    #[command(after_help = restore::EXAMPLES)]
    Restore(RestoreArgs),
}

impl SnapshotArgs {
    /// Whether the command sends requests to the registry.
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

/// Reads and checks a snapshot file. `-` is stdin.
fn read_file(path: &Path) -> Result<SnapshotFile, CliError> {
    let read = if path == Path::new("-") {
        SnapshotFile::read_from(io::stdin().lock(), 0, Path::new("stdin"))
    } else {
        SnapshotFile::read(path)
    };
    read.map_err(to_cli_error)
}

/// Converts an error. Refusals are reported with their own reason.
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
