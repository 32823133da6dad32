//! Runs the scenarios, a few at a time, and prints the result of each.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use trimtab_tests::time_limit;

use crate::checker_self_test;
use crate::network;
use crate::scenarios::{ALL, Ended, Scenario};
use crate::stalls;

/// The number of scenarios that run at the same time. They use little CPU time, because they mostly
/// wait.
const AT_ONCE: usize = 2;

/// If the machine stalls for longer, calls and leases can time out although the registry has no
/// fault. A scenario that fails with such a stall runs once more.
const STALLED_MAX: Duration = Duration::from_secs(2);

/// The results of the scenarios.
#[derive(Debug, Default)]
struct Tally {
    passed: usize,
    skipped: usize,
    failed: Vec<&'static str>,
}

/// Flags of Rust test programs whose value is the next argument.
const VALUE_FLAGS: [&str; 4] = ["--test-threads", "--color", "--format", "--logfile"];

/// Runs the scenarios that the arguments select: parts of names, `--exact`, `--list` and
/// `--ignored`. Ignores all other flags of Rust test programs.
pub(crate) fn run(arguments: &[String]) -> ExitCode {
    let mut names = Vec::new();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        if VALUE_FLAGS.contains(&argument.as_str()) {
            rest.next();
        } else if !argument.starts_with('-') {
            names.push(argument);
        }
    }
    let is_exact = arguments.iter().any(|argument| argument == "--exact");
    let is_meant = |name: &str| {
        let fits =
            |part: &&String| name.contains(part.as_str()) && (!is_exact || name == part.as_str());
        names.is_empty() || names.iter().any(fits)
    };
    let chosen: VecDeque<&Scenario> = ALL
        .iter()
        .filter(|scenario| is_meant(scenario.name))
        .collect();
    // `--ignored` selects only ignored tests, and no scenario is ignored.
    if chosen.is_empty() || arguments.iter().any(|argument| argument == "--ignored") {
        return ExitCode::SUCCESS;
    }
    if arguments.iter().any(|argument| argument == "--list") {
        for scenario in chosen {
            println!("{}: test", scenario.name);
        }
        return ExitCode::SUCCESS;
    }
    checker_self_test::show();
    if let Some(reason) = network::forbidden() {
        eprintln!(
            "NOTICE: {} scenarios SKIPPED: no network namespaces here: {reason}",
            chosen.len()
        );
        return if is_ci() {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        };
    }
    play_all(chosen)
}

fn play_all(chosen: VecDeque<&'static Scenario>) -> ExitCode {
    stalls::watch();
    let begun = Instant::now();
    println!("\nrunning {} scenarios", chosen.len());
    let waiting = Mutex::new(chosen);
    let tally = Mutex::new(Tally::default());
    let next = || waiting.lock().pop_front();
    std::thread::scope(|threads| {
        for _ in 0..AT_ONCE {
            threads.spawn(|| {
                while let Some(scenario) = next() {
                    let ended = play(scenario);
                    tally.lock().add(scenario.name, ended);
                }
            });
        }
    });
    let tally = tally.into_inner();
    let took = begun.elapsed();
    println!(
        "\nscenarios: {} passed, {} failed, {} skipped, in {took:.1?}",
        tally.passed,
        tally.failed.len(),
        tally.skipped
    );
    let stalled = Duration::from_micros(stalls::total());
    if !stalled.is_zero() {
        println!("this machine stood still for {stalled:.1?} meanwhile");
    }
    if tally.failed.is_empty() && (tally.skipped == 0 || !is_ci()) {
        return ExitCode::SUCCESS;
    }
    println!("failed: {}", tally.failed.join(", "));
    ExitCode::FAILURE
}

/// Whether this is a CI run. In CI, a skipped scenario is a failure.
fn is_ci() -> bool {
    std::env::var_os("CI").is_some()
}

fn play(scenario: &Scenario) -> Result<Ended, PathBuf> {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .join("machines")
        .join(scenario.name);
    time_limit::restart(scenario.name);
    let begun = Instant::now();
    let mut ended = catch_unwind(AssertUnwindSafe(|| (scenario.play)(&directory)));
    let stalled = stalls::since(begun);
    if ended.is_err() && stalled > STALLED_MAX {
        eprintln!(
            "NOTICE: {} is played again: this machine stood still for {stalled:.1?}",
            scenario.name
        );
        ended = catch_unwind(AssertUnwindSafe(|| (scenario.play)(&directory)));
    }
    let took = begun.elapsed();
    match ended {
        Ok(Ended::Well(how)) => {
            println!("{} ... ok, {took:.1?}: {how}", scenario.name);
            Ok(Ended::Well(how))
        }
        Ok(Ended::Skipped(why)) => {
            eprintln!("NOTICE: {} SKIPPED: {why}", scenario.name);
            Ok(Ended::Skipped(why))
        }
        Err(_) => {
            println!(
                "{} ... FAILED, {took:.1?}; logs and histories: {}",
                scenario.name,
                directory.display()
            );
            Err(directory)
        }
    }
}

// === impl Tally ===

impl Tally {
    fn add(&mut self, name: &'static str, ended: Result<Ended, PathBuf>) {
        match ended {
            Ok(Ended::Well(_)) => self.passed += 1,
            Ok(Ended::Skipped(_)) => self.skipped += 1,
            Err(_) => self.failed.push(name),
        }
    }
}
