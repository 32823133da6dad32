//! Compares the help texts with a golden file, so that they do not change by accident.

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
    "route",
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
