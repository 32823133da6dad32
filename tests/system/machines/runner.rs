//! Runs the scenarios and prints their measurements.

use std::path::Path;
use std::process::ExitCode;

use libtest_mimic::{Arguments, Failed, Trial};

use crate::scenarios::{ALL, Scenario};
use crate::{checker_self_test, network, stalls};

/// Default number of scenarios to run in parallel.
const CONCURRENCY: usize = 2;

pub(crate) fn run() -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(CONCURRENCY);
    let trial = |scenario: &'static Scenario| Trial::test(scenario.name, || run_scenario(scenario));
    let mut trials: Vec<Trial> = ALL.iter().map(trial).collect();
    trials.push(Trial::test("checks_find_planted_violations", || {
        checker_self_test::run();
        Ok(())
    }));
    stalls::watch();
    libtest_mimic::run(&arguments, trials).exit_code()
}

fn run_scenario(scenario: &Scenario) -> Result<(), Failed> {
    if let Some(reason) = network::forbidden() {
        return Err(format!("network namespaces need root and iproute2: {reason}").into());
    }
    let name = scenario.name;
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("machines");
    let directory = directory.join(name);
    println!("{name}: logs and histories are in {}", directory.display());
    println!("{name}: {}", (scenario.run)(&directory));
    Ok(())
}
