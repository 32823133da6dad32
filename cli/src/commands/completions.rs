//! `trimtab completions`: prints a shell completion script.

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use crate::error::{CliError, ErrorReason};
use crate::output::Output;

pub(crate) const EXAMPLES: &str = "\
Examples:
  trimtab completions bash > ~/.local/share/bash-completion/completions/trimtab
  trimtab completions zsh  > ~/.zfunc/_trimtab
  trimtab completions fish > ~/.config/fish/completions/trimtab.fish";

#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate completions for
    shell: Shell,
}

pub(crate) fn run(args: &CompletionsArgs, output: Output) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(
        args.shell,
        &mut crate::Cli::command(),
        "trimtab",
        &mut script,
    );
    let script = String::from_utf8(script)
        .map_err(|_| CliError::new(ErrorReason::Failed, "completion script is not valid UTF-8"))?;
    output.text(&script)
}
