//! Generates the command and exit code references, and checks the man pages and shell completions.

use std::fs;

use trimtab_tests::process::CommandOutput;

use crate::golden;
use crate::process::{run, trimtab};

/// Path to the reference docs, relative to the golden directory.
const REFERENCE: &str = "../../../../docs/reference";

const COMMANDS: &str = "# Commands

This page is generated from each command's `--help` output. All commands also accept the
[global options](#global-options), although some have their own `--timeout`. Flags marked
`[env: NAME]` can be set with that environment variable.
";

const EXIT_CODES: &str = "# Exit codes

Scripts can use the exit code to decide whether to continue, retry or stop. These tables are
generated from `trimtab exit-codes` and show the matching JSON error reasons in parentheses. For
recovery steps, see the [incident response guide](../guides/incident-response.md).

| Code | Meaning |
|---|---|
";

const EXIT_CODES_FOOTER: &str = r#"
After `outcome_unknown`, the change may already have been applied. If the error suggests a
`--request-id`, retry with it so that the change is applied at most once. `conflict` means that
another change got in first and yours was not applied; `replaced` means that yours was applied and
then overwritten.

## JSON errors and progress

With `--output json`, stdout contains only the result. Progress, warnings and errors go to stderr,
one JSON object per line, alongside any output from a `--check` command. Long waits print a
heartbeat every 30 seconds so that CI systems don't kill the job for inactivity.

If the command fails, the error is the last line on stderr, so `tail -n 1 | jq -r .error.reason`
extracts its reason:

```text
{"progress":"still waiting: catalog v42: 1 ready, waiting for 2"}
{"error":{"reason":"not_ready","message":"...","hints":["..."]}}
```

A command line that can't be parsed is always reported as text, with exit code 2.
"#;

/// Returns the subcommands listed in a command's help.
fn subcommands(help: &str) -> Vec<&str> {
    // The top-level help lists nothing but commands, under several headings.
    let is_top_level = help.contains("Usage: trimtab [OPTIONS] <COMMAND>");
    let sections = help.split("\n\n");
    let lists = sections.filter(|section| is_top_level || section.starts_with("Commands:"));
    let lines = lists.flat_map(str::lines);
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !["", "help"].contains(name)).collect()
}

/// Returns every command's name and help text, starting with `trimtab` itself.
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
fn command_reference_is_up_to_date() {
    let mut page = COMMANDS.to_owned();
    for (name, help) in texts() {
        let sections = help.trim_end().split("\n\n");
        let own = sections.filter(|section| !section.starts_with("Global options:"));
        let own = Vec::from_iter(own).join("\n\n");
        let level = "#".repeat(name.split(' ').count().max(2));
        page += &format!("\n{level} {name}\n\n```text\n{own}\n```\n");
    }
    let help = run(&["services", "--help"]).stdout;
    let global = help
        .trim_end()
        .split("\n\n")
        .find(|section| section.starts_with("Global options:"))
        .unwrap();
    page += &format!("\n## Global options\n\n```text\n{global}\n```\n");
    assert!(page.contains("### trimtab cluster readmit\n"));
    golden::check(&format!("{REFERENCE}/commands.md"), &page);
}

#[test]
fn help_describes_every_command_in_one_line() {
    let help = run(&["--help"]).stdout;
    assert!(help.lines().all(|line| line.len() <= 80), "{help}");
    for line in help.lines().filter(|line| line.starts_with("  ")) {
        assert!(line.split_whitespace().count() > 1, "{line}");
    }

    let completions = run(&["completions", "fish"]).stdout;
    let lines = completions.lines();
    let mut all = Vec::from_iter(lines.filter_map(|line| {
        line.split("needs_command\" -f -a \"")
            .nth(1)?
            .split('"')
            .next()
    }));
    all.retain(|name| !["help", "man"].contains(name));
    let mut listed = subcommands(&help);
    all.sort_unstable();
    listed.sort_unstable();
    assert_eq!(listed, all);
}

#[test]
fn a_missing_subcommand_prints_help_regardless_of_the_environment() {
    let variables = [
        ("TRIMTAB_ENDPOINTS", "127.0.0.1:1"),
        ("TRIMTAB_TLS", "certs"),
        ("TRIMTAB_OUTPUT", "json"),
        ("TRIMTAB_OUTPUT", "invalid"),
    ];
    let commands: [(&[&str], &str); 3] = [
        (&[], "\nGet started:\n"),
        (&["rollout"], "\nCommands:\n"),
        (&["cert"], "\nCommands:\n"),
    ];
    for (name, value) in variables {
        for (arguments, heading) in commands {
            let output = trimtab(arguments).env(name, value).output().unwrap();
            let output = CommandOutput::new(output);
            assert_eq!(output.code, Some(2), "{name}={value} {arguments:?}");
            assert!(output.stderr.contains(heading), "{}", output.stderr);
        }
    }
}

#[test]
fn an_invalid_variable_is_reported_once_there_is_a_command() {
    let mut command = trimtab(&["exit-codes"]);
    let output = command.env("TRIMTAB_OUTPUT", "yaml").output().unwrap();
    let output = CommandOutput::new(output);
    assert_eq!(output.code, Some(2));
    assert!(output.stderr.contains("'yaml'"), "{}", output.stderr);
}

#[test]
fn examples_come_before_the_options() {
    for (name, help) in texts() {
        if let Some((before, after)) = help.split_once("\nExamples:\n") {
            assert!(!before.contains("ptions:\n"), "{name}");
            assert!(after.contains("\nOptions:\n"), "{name}");
        }
    }
}

#[test]
fn shared_options_are_described_for_each_command() {
    let help = |command: &str| {
        let text = run(&Vec::from_iter(command.split(' ').chain(["--help"]))).stdout;
        Vec::from_iter(text.split_whitespace()).join(" ")
    };

    assert!(help("switch").contains("30s for changes"));
    for command in ["rollout start", "rollout wait", "bake"] {
        let text = help(command);
        assert!(text.contains("[default: no timeout]"), "{text}");
        assert!(!text.contains("30s for changes"), "{text}");
    }

    assert!(help("switch").contains("every caller is using the change"));
    assert!(!help("teardown").contains("every caller is using the change"));

    assert!(help("switch").contains("SERVICE=REVISION"));
    assert!(!help("canary").contains("SERVICE=REVISION"));

    assert!(!help("cert issue").contains("--endpoints"));
}

#[test]
fn a_redefined_timeout_applies_before_or_after_the_command() {
    for command in [
        "--timeout 100ms watch catalog --endpoints 127.0.0.1:1",
        "watch catalog --endpoints 127.0.0.1:1 --timeout 100ms",
    ] {
        // Without a timeout, `watch` would retry forever.
        let output = run(&Vec::from_iter(command.split(' ')));
        assert_eq!(output.code, Some(3), "{}", output.stderr);
    }
}

#[test]
fn exit_code_reference_is_up_to_date() {
    // Join wrapped lines, so that each exit code becomes one table row.
    let codes = run(&["exit-codes"]).stdout.replace("\n     ", " ");
    let mut page = EXIT_CODES.to_owned();
    for line in codes.lines().skip(1) {
        page += &match line.strip_prefix("  ").and_then(|row| row.split_once(' ')) {
            Some((code, meaning)) => format!("| {code} | {} |\n", meaning.trim()),
            None => format!("\ntrimtab {line}:\n\n| Code | Meaning |\n|---|---|\n"),
        };
    }
    page += EXIT_CODES_FOOTER;
    golden::check(&format!("{REFERENCE}/exit-codes.md"), &page);
}

#[test]
fn completions_are_generated_for_each_shell() {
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
        let reference = format!("trimtab-{verb}(1)").replace('-', r"\-");
        assert!(page("trimtab").contains(&reference), "{verb}");
        let text = page(&format!("trimtab-{verb}"));
        let (_, examples) = text.split_once("\n.nf\n").expect(verb);
        assert!(examples.contains("trimtab "), "{text}");
    }
    let start = page("trimtab-rollout-start");
    assert!(start.contains(r"\-\-steps"), "{start}");
    assert!(start.contains("TRIMTAB_ENDPOINTS"), "{start}");

    let file = directory.join("trimtab.1");
    let rejected = run(&["man", file.to_str().unwrap()]);
    assert_eq!(rejected.code, Some(1));
    assert!(rejected.stderr.contains("trimtab.1"), "{}", rejected.stderr);
}
