//! `trimtab snapshot inspect`: summarizes a snapshot file or a stopped replica's data directory.

use std::path::PathBuf;

use clap::Args;
use trimtab_server::raft::backup::data_dir::StoppedReplica;

use super::info::SnapshotInfo;
use super::{read_file, to_cli_error};
use crate::error::CliError;
use crate::output::Output;

pub(super) const EXAMPLES: &str = "\
Reads and verifies the whole file. To find the most up-to-date replica, compare their last entries:
pick the highest term, and break ties with the highest index.

Examples:
  trimtab snapshot inspect registry.snap
  trimtab snapshot inspect registry.snap --output json | jq .index
  trimtab snapshot inspect --data-dir /var/lib/trimtab";

#[derive(Debug, Args)]
pub(super) struct InspectArgs {
    /// Snapshot file, or - for stdin
    #[arg(required_unless_present = "data_dir", conflicts_with = "data_dir")]
    file: Option<PathBuf>,

    /// Inspect a stopped replica's data directory instead of a file
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

pub(super) fn run(args: &InspectArgs, output: Output) -> Result<(), CliError> {
    let info = match (&args.file, &args.data_dir) {
        (Some(file), _) => {
            let snapshot = read_file(file)?;
            SnapshotInfo::from_file(file.display().to_string(), &snapshot)
        }
        (None, directory) => {
            // clap guarantees that `--data-dir` is set when no file is given.
            let path = directory.clone().unwrap_or_default();
            let replica = StoppedReplica::read(&path).map_err(to_cli_error)?;
            SnapshotInfo::from_directory(path.display().to_string(), &replica)
        }
    };
    output.warnings(&info.warnings());
    output.result(&info, SnapshotInfo::to_text)
}
