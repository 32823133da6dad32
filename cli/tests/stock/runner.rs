//! Runs the scenarios, and checks the table of their results.

use std::fs;
use std::iter;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::ExitCode;
use std::thread;
use std::time::Instant;

use parking_lot::Mutex;
use trimtab_tests::time_limit;

use crate::installs::Installs;
use crate::scenarios::{ALONE, Scenario, TOGETHER};
use crate::{page, table};

/// The number of scenarios of [`TOGETHER`] that run at the same time.
const AT_ONCE: usize = 3;

/// Runs the scenarios whose names contain one of the arguments. Supports `--list`, `--exact` and
/// `--ignored`. Other flags of test programs have no effect.
pub(crate) fn run(arguments: &[String]) -> ExitCode {
    let has = |flag: &str| arguments.iter().any(|argument| argument == flag);
    let names: Vec<&String> = arguments
        .iter()
        .filter(|argument| !argument.starts_with('-'))
        .collect();
    let is_meant = |scenario: &&Scenario| {
        let fits = |name: &&String| {
            if has("--exact") {
                scenario.name == name.as_str()
            } else {
                scenario.name.contains(name.as_str())
            }
        };
        names.is_empty() || names.iter().any(fits)
    };
    let [alone, together] =
        [ALONE, TOGETHER].map(|all| Vec::from_iter(all.iter().filter(is_meant)));
    let chosen = [alone.as_slice(), &together].concat();
    // `--ignored` selects only ignored tests. No scenario is ignored.
    if chosen.is_empty() || has("--ignored") {
        return ExitCode::SUCCESS;
    }
    if has("--list") {
        for scenario in chosen {
            println!("{}: test", scenario.name);
        }
        return ExitCode::SUCCESS;
    }
    let installs = match Installs::find() {
        Ok(installs) => installs,
        Err(missing) => {
            let skipped = chosen.len();
            eprintln!(
                "NOTICE: {skipped} scenarios with stock clients SKIPPED: {missing}; \
                 cli/tests/stock/install installs them"
            );
            return exit_code_of_skip();
        }
    };
    let failed = play_all(&together, AT_ONCE, &installs) + play_all(&alone, 1, &installs);
    let is_whole = failed == 0 && chosen.len() == ALONE.len() + TOGETHER.len();
    let problems = page::check(&table::rows(), is_whole);
    for problem in &problems {
        println!("{problem}");
    }
    println!(
        "\nstock clients: {} passed, {failed} failed",
        chosen.len() - failed
    );
    if failed == 0 && problems.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// The exit code if the scenarios are skipped. In CI, this is a failure.
fn exit_code_of_skip() -> ExitCode {
    match std::env::var_os("CI") {
        None => ExitCode::SUCCESS,
        Some(_) => ExitCode::FAILURE,
    }
}

/// Returns the number of scenarios that failed.
fn play_all(scenarios: &[&Scenario], at_once: usize, installs: &Installs) -> usize {
    let waiting = Mutex::new(scenarios.iter());
    let play_waiting = || {
        let taken = iter::from_fn(|| waiting.lock().next());
        taken.filter(|scenario| !play(scenario, installs)).count()
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..at_once).map(|_| scope.spawn(play_waiting)).collect();
        let ended = threads.into_iter().map(|thread| thread.join());
        ended.map(|failed| failed.expect("a count")).sum()
    })
}

fn play(scenario: &Scenario, installs: &Installs) -> bool {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .join("stock")
        .join(scenario.name);
    // In the first run, there is no directory.
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory).expect("a directory");
    println!("{} ...", scenario.name);
    time_limit::restart(scenario.name);
    let begun = Instant::now();
    let ended = catch_unwind(AssertUnwindSafe(|| (scenario.play)(installs, &directory)));
    let took = begun.elapsed();
    match ended {
        Ok(()) => println!("{} ... ok, {took:.1?}", scenario.name),
        Err(_) => println!(
            "{} ... FAILED, {took:.1?}; logs: {}",
            scenario.name,
            directory.display()
        ),
    }
    ended.is_ok()
}
