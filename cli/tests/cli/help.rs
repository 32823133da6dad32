//! Compares the help texts with a golden file, so that they do not change by accident.

use std::fs;

use crate::golden;
use crate::process::run;

const VERBS: &[&str] = &[
    "serve",
    "status",
    "services",
    "resolve",
    "watch",
    "register",
    "run",
    "wait",
    "rollout",
    "canary",
    "shift",
    "switch",
    "reroute",
    "rules",
    "policy",
    "rollback",
    "teardown",
    "history",
    "forget",
    "instance",
    "cluster",
    "cert",
    "auth",
    "xds",
    "snapshot",
    "demo",
    "completions",
    "man",
];

const SUBCOMMANDS: &[[&str; 2]] = &[
    ["rollout", "start"],
    ["rollout", "status"],
    ["rollout", "wait"],
    ["rollout", "promote"],
    ["snapshot", "save"],
    ["snapshot", "inspect"],
    ["snapshot", "restore"],
    ["demo", "server"],
    ["demo", "caller"],
    ["xds", "bootstrap"],
];

#[test]
fn help_of_every_command_is_unchanged() {
    let mut text = run(&["--help"]).stdout;
    for verb in VERBS {
        let help = run(&[verb, "--help"]);
        assert_eq!(help.code, Some(0));
        assert!(text.contains(verb), "{verb} is not in the overview");
        text.push_str(&format!("\n=== trimtab {verb} --help\n\n{}", help.stdout));
    }
    for [noun, verb] in SUBCOMMANDS {
        let help = run(&[noun, verb, "--help"]).stdout;
        text.push_str(&format!("\n=== trimtab {noun} {verb} --help\n\n{help}"));
    }
    golden::check("help.txt", &text);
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
    for verb in VERBS {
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
