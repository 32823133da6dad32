//! Runs the scenarios one after another, so that each scenario can use all cores.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use trimtab_tests::time_limit;

use crate::installs::Installs;
use crate::scenarios::{ALL, Scenario};
use crate::{page, table};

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
    let chosen: Vec<&Scenario> = ALL.iter().filter(is_meant).collect();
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
    let failed = chosen
        .iter()
        .filter(|scenario| !play(scenario, &installs))
        .count();
    let problems = page::check(&table::rows(), failed == 0 && chosen.len() == ALL.len());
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

fn play(scenario: &Scenario, installs: &Installs) -> bool {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .join("stock")
        .join(scenario.name);
    // In the first run, there is no directory.
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory).expect("a directory");
    println!("\n{} ...", scenario.name);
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
