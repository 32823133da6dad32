//! `trimtab man`: writes a man page for each command.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{Args, Command, CommandFactory};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::error::{CliError, ErrorReason};
use crate::output::Output;

pub(crate) const EXAMPLES: &str = "\
Examples:
  trimtab man ~/.local/share/man/man1
  man trimtab-rollout-start";

#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Output directory, created if it doesn't exist
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

pub(crate) fn run(args: &ManArgs, output: Output) -> Result<(), CliError> {
    let mut command = crate::Cli::command().disable_help_subcommand(true);
    // Building propagates full command names and global flags to the subcommands.
    command.build();
    let directory = args.directory.display();
    let pages = fs::create_dir_all(&args.directory)
        .and_then(|()| write_pages(&command, &args.directory))
        .map_err(|error| {
            CliError::new(
                ErrorReason::Failed,
                format!("failed to write man pages to {directory}: {error}"),
            )
        })?;
    output.result(&pages, |pages| {
        format!("{directory}: {} man pages\n", pages.len())
    })
}

/// Writes man pages for `command` and its subcommands, and returns their file names.
fn write_pages(command: &Command, directory: &Path) -> io::Result<Vec<String>> {
    let source = concat!("Trimtab ", env!("CARGO_PKG_VERSION"));
    let man = Man::new(command.clone().after_help(None)).source(source);
    let mut page = Vec::new();
    man.render(&mut page)?;
    // `Man` would reflow the examples into one paragraph, so render them in no-fill (`nf`) mode.
    if let Some(text) = command.get_after_help() {
        let mut notes = Roff::new();
        notes.control("SH", ["NOTES"]).control("nf", []);
        for line in text.to_string().lines() {
            notes.text([roman(line)]);
        }
        notes.control("fi", []).to_writer(&mut page)?;
    }
    fs::write(directory.join(man.get_filename()), page)?;

    let mut names = vec![man.get_filename()];
    for subcommand in command.get_subcommands() {
        if !subcommand.is_hide_set() {
            names.extend(write_pages(subcommand, directory)?);
        }
    }
    Ok(names)
}
