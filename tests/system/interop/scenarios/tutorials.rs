//! Runs the code blocks in the docs/start tutorials and docs/guides/sticky-routing.md.
//!
//! | Info string | Handling |
//! |---|---|
//! | `sh`, `sh python`, `sh node` | Run in a single shell, if the language matches |
//! | `sh install` | Skipped, since the packages are preinstalled |
//! | `sh example` | Skipped, since it isn't a tutorial step |
//! | `text` | Compared with the previous block's output |
//! | `LANGUAGE FILE` | Saved as FILE |
//!
//! Blocks run verbatim, except that 127.0.0.1 is replaced with a unique loopback address.

use std::fmt::Write;
use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_at_most;
use trimtab_tests::process::{command, log_file};

use crate::TRIMTAB;
use crate::callers::program::JVM_OPTIONS;
use crate::installs::Installs;

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(240);

pub(crate) fn first_release(installs: &Installs, directory: &Path) {
    follow_in_each_language("start/python-node.md", installs, directory);
}

pub(crate) fn chain(installs: &Installs, directory: &Path) {
    follow_in_each_language("guides/sticky-routing.md", installs, directory);
}

pub(crate) fn go(installs: &Installs, directory: &Path) {
    for file in ["go.mod", "go.sum"] {
        fs::copy(installs.go.join(file), directory.join(file)).expect("copied");
    }
    follow("start/go.md", "go", installs, directory);
}

pub(crate) fn java(installs: &Installs, directory: &Path) {
    fs::create_dir(directory.join("spring")).expect("a directory");
    for libraries in ["lib", "spring/lib"] {
        symlink(installs.java.join(libraries), directory.join(libraries)).expect("a link");
    }
    follow("start/java.md", "java", installs, directory);
}

pub(crate) fn http(installs: &Installs, directory: &Path) {
    follow("start/http.md", "http", installs, directory);
}

fn follow_in_each_language(name: &str, installs: &Installs, directory: &Path) {
    thread::scope(|scope| {
        for language in ["python", "node"] {
            scope.spawn(move || follow(name, language, installs, &directory.join(language)));
        }
    });
}

fn follow(name: &str, language: &str, installs: &Installs, directory: &Path) {
    let page = fs::read_to_string(Path::new(DOCS).join(name)).expect("a page");
    let page = page.replace("127.0.0.1", &unused_address().ip().to_string());
    let mut script = String::new();
    let mut outputs = Vec::new();
    let mut last_output = String::new();
    for (number, block) in page.split("```").skip(1).step_by(2).enumerate() {
        let (first_line, text) = block.split_once('\n').expect("a first line");
        match first_line.split_once(' ').unwrap_or((first_line, language)) {
            ("sh", only) if only == language => {
                last_output = format!("block-{number}.out");
                writeln!(script, "{{\n{text}}} > {last_output}").expect("written");
            }
            ("sh", _) => {}
            ("text", _) => outputs.push((directory.join(&last_output), text)),
            (_, file) => {
                let path = directory.join(file);
                fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
                fs::write(path, text).expect("written");
            }
        }
    }
    run(&script, installs, directory);
    assert!(!outputs.is_empty(), "the page shows no output");
    for (path, expected) in outputs {
        let printed = fs::read_to_string(&path).expect("an output");
        assert_eq!(printed, expected, "{}", path.display());
    }
}

/// Runs a script, then kills any processes it left behind.
fn run(script: &str, installs: &Installs, directory: &Path) {
    let programs = [Path::new(TRIMTAB), &installs.python, &installs.envoy];
    let [trimtab, python, envoy] =
        programs.map(|path| path.parent().expect("a directory").display());
    let path = std::env::var("PATH").expect("a PATH");
    let mut shell = command("sh");
    shell.args(["-euxc", script]).current_dir(directory);
    shell.env("PATH", format!("{trimtab}:{python}:{path}:{envoy}"));
    shell.env("JAVA_TOOL_OPTIONS", JVM_OPTIONS.join(" "));
    // Stop Go from stamping binaries with the enclosing Trimtab repository's Git status.
    shell.env("GOFLAGS", "-buildvcs=false");
    shell.env("NODE_PATH", &installs.node_path);
    shell.stderr(log_file("shell", directory)).process_group(0);
    let mut shell = shell.spawn().expect("sh starts");
    let status = wait_at_most(SCRIPT_TIMEOUT, || shell.try_wait().expect("a status"));
    // An error just means that every process has already exited.
    let _ = kill_process_group(Pid::from_child(&shell), Signal::KILL);
    let log = fs::read_to_string(directory.join("shell.log")).expect("a log");
    let has_passed = status.is_some_and(|status| status.success());
    assert!(has_passed, "{status:?}\n{log}");
}
