//! Helpers for running the `trimtab` binary.

use std::io::Read;
use std::process::Command;

use trimtab_tests::harness::Harness;
use trimtab_tests::process::{CommandOutput, Process, user_command};
use trimtab_tests::registry::Registry;

pub(crate) const TRIMTAB: &str = env!("CARGO_BIN_EXE_trimtab");

/// A `--timeout` for commands that are expected to time out, but only after getting a response.
///
/// On a busy machine, a change plus one more round trip can take over 600 ms.
pub(crate) const SHORT_TIMEOUT: &str = "3s";

/// Builds a `trimtab` command.
pub(crate) fn trimtab(arguments: &[&str]) -> Command {
    user_command(TRIMTAB, arguments)
}

/// Starts a `trimtab` process that is killed on drop.
pub(crate) fn start(arguments: &[&str]) -> Process {
    Process::start_with_lines(&arguments.join(" "), trimtab(arguments))
}

/// Runs `trimtab` to completion.
pub(crate) fn run(arguments: &[&str]) -> CommandOutput {
    CommandOutput::new(trimtab(arguments).output().unwrap())
}

/// Starts a registry with one replica.
pub(crate) fn start_registry() -> Registry {
    Harness::replicas(1).spawn(TRIMTAB)
}

/// Reads until EOF.
pub(crate) fn read_all(mut from: impl Read) -> String {
    let mut text = String::new();
    from.read_to_string(&mut text).unwrap();
    text
}
