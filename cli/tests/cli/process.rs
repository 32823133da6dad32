//! Runs the program under test.

use std::io::Read;
use std::process::Command;

use trimtab_tests::harness::Harness;
use trimtab_tests::process::{CommandOutput, Process, user_command};
use trimtab_tests::registry::Registry;

pub(crate) const TRIMTAB: &str = env!("CARGO_BIN_EXE_trimtab");

/// The `--timeout` of a command that must get a response before it times out. On a busy machine, a
/// change and one more response have taken over 600 ms.
pub(crate) const SHORT_TIMEOUT: &str = "3s";

/// A `trimtab` command with these arguments.
pub(crate) fn trimtab(arguments: &[&str]) -> Command {
    user_command(TRIMTAB, arguments)
}

/// Starts `trimtab`. It is killed when the result is dropped.
pub(crate) fn start(arguments: &[&str]) -> Process {
    Process::start_with_lines(&arguments.join(" "), trimtab(arguments))
}

/// Runs `trimtab` until it ends.
pub(crate) fn run(arguments: &[&str]) -> CommandOutput {
    CommandOutput::new(trimtab(arguments).output().unwrap())
}

/// Starts a registry with one replica.
pub(crate) fn start_registry() -> Registry {
    Harness::replicas(1).spawn(TRIMTAB)
}

/// Reads the output of a child process until its end.
pub(crate) fn read_all(mut from: impl Read) -> String {
    let mut text = String::new();
    from.read_to_string(&mut text).unwrap();
    text
}
