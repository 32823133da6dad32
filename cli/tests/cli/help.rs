//! Generates the reference of the commands, and checks the man pages and the completions.

use std::fs;

use crate::golden;
use crate::process::run;

/// From the directory of the golden files.
const REFERENCE: &str = "../../../../docs/reference";

const COMMANDS: &str = "# Commands

Generated from `--help`. Each command also takes the options of `trimtab` itself. `[env: NAME]` is the variable of a flag.
";

const EXIT_CODES: &str = "# Exit codes

Generated from `trimtab --help`. The first word is the `code` of the error in JSON.
[In an emergency](../guides/emergency.md) says what to do.

| code | meaning |
|---|---|
";

/// The commands that a help text lists before its options.
fn subcommands(help: &str) -> Vec<&str> {
    let sections = help
        .split("\n\n")
        .skip_while(|section| !section.starts_with("Usage:"));
    let lists = sections
        .skip(1)
        .take_while(|section| !section.starts_with("Options") && !section.starts_with("Arguments"));
    let lines = lists.flat_map(str::lines);
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !["", "help"].contains(name)).collect()
}

/// The name and the help text of each command, beginning with `trimtab` itself.
pub(crate) fn texts() -> Vec<(String, String)> {
    let (mut texts, mut left) = (Vec::new(), vec!["trimtab".to_owned()]);
    while let Some(name) = left.pop() {
        let help = run(&Vec::from_iter(name.split(' ').skip(1).chain(["--help"])));
        assert_eq!(help.code, Some(0), "{name}");
        let below = subcommands(&help.stdout).into_iter().rev();
        left.extend(below.map(|subcommand| format!("{name} {subcommand}")));
        texts.push((name, help.stdout));
    }
    texts
}

#[test]
fn reference_has_the_help_of_every_command() {
    let mut page = COMMANDS.to_owned();
    for (name, help) in texts() {
        let sections = help.trim_end().split("\n\n");
        let own = sections.filter(|section| !section.starts_with("Global options:"));
        let own = Vec::from_iter(own).join("\n\n");
        let level = "#".repeat(name.split(' ').count().max(2));
        page += &format!("\n{level} {name}\n\n```text\n{own}\n```\n");
    }
    assert!(page.contains("### trimtab cluster readmit\n"));
    golden::check(&format!("{REFERENCE}/commands.md"), &page);
}

#[test]
fn reference_has_the_exit_codes() {
    let help = run(&["--help"]).stdout;
    let (_, codes) = help.split_once("\nExit codes").unwrap();
    let mut page = EXIT_CODES.to_owned();
    for line in codes.lines().skip(1) {
        page += &match line.strip_prefix("  ").and_then(|row| row.split_once(' ')) {
            Some((code, meaning)) => format!("| {code} | {} |\n", meaning.trim()),
            None => format!("\ntrimtab {line}:\n\n| code | meaning |\n|---|---|\n"),
        };
    }
    golden::check(&format!("{REFERENCE}/exit-codes.md"), &page);
}

#[test]
fn completions_are_scripts_for_each_shell() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = run(&["completions", shell]);
        assert_eq!(script.code, Some(0));
        assert!(script.stdout.contains("rollback"), "{shell}");
    }
    assert_eq!(run(&["completions", "tcsh"]).code, Some(2));
}

#[test]
fn each_command_has_a_man_page_with_its_flags_and_examples() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = temporary.path().join("man/man1");
    let done = run(&["man", directory.to_str().unwrap()]);
    assert_eq!(done.code, Some(0), "{}", done.stderr);
    let page = |name: &str| fs::read_to_string(directory.join(format!("{name}.1"))).unwrap();
    for verb in subcommands(&run(&["--help"]).stdout) {
        assert!(page("trimtab").contains(&format!("trimtab\\-{verb}(1)")));
        let text = page(&format!("trimtab-{verb}"));
        let (_, examples) = text.split_once("\n.nf\n").expect(verb);
        assert!(examples.contains("trimtab "), "{text}");
    }
    let start = page("trimtab-rollout-start");
    assert!(start.contains(r"\-\-steps"), "{start}");
    assert!(start.contains("TRIMTAB_ENDPOINTS"), "{start}");

    let file = directory.join("trimtab.1");
    let refused = run(&["man", file.to_str().unwrap()]);
    assert_eq!(refused.code, Some(1));
    assert!(refused.stderr.contains("trimtab.1"), "{}", refused.stderr);
}
