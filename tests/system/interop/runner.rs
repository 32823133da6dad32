//! Runs the scenarios and checks the resulting conformance table.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::LazyLock;

use libtest_mimic::{Arguments, Failed, Trial};
use parking_lot::RwLock;

use crate::installs::Installs;
use crate::scenarios::{CONCURRENT, EXCLUSIVE, MEASUREMENTS, Scenario};
use crate::{page, table};

/// Default number of [`CONCURRENT`] scenarios to run in parallel.
const CONCURRENCY: usize = 4;

static INSTALLS: LazyLock<Result<Installs, String>> = LazyLock::new(Installs::find);

/// Write-locked by [`EXCLUSIVE`] scenarios and read-locked by the rest. nextest runs each scenario
/// in a separate process, so `.config/nextest.toml` enforces the same rule there.
static CORES: RwLock<()> = RwLock::new(());

pub(crate) fn run() -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(CONCURRENCY);
    let together = CONCURRENT.iter().map(|scenario| {
        Trial::test(scenario.name, || {
            let _shared = CORES.read();
            run_scenario(scenario)
        })
    });
    let alone = EXCLUSIVE.iter().map(|scenario| {
        Trial::test(format!("alone::{}", scenario.name), || {
            let _exclusive = CORES.write();
            run_scenario(scenario)
        })
    });
    let mut trials: Vec<Trial> = together.chain(alone).collect();
    let all = trials.len() as u64;
    trials.extend(MEASUREMENTS.iter().map(|scenario| {
        Trial::test(scenario.name, || run_scenario(scenario)).with_ignored_flag(true)
    }));

    let conclusion = libtest_mimic::run(&arguments, trials);
    let problems = page::check(&table::rows(), conclusion.num_passed == all);
    if problems.is_empty() {
        return conclusion.exit_code();
    }
    println!("{}", problems.join("\n"));
    ExitCode::FAILURE
}

fn run_scenario(scenario: &Scenario) -> Result<(), Failed> {
    let installs = INSTALLS.as_ref();
    let installs = installs.map_err(|missing| format!("{missing}. Run .ci/install"))?;
    let name = scenario.name;
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("interop");
    let directory = directory.join(name);
    let _absent = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory)?;
    println!("{name}: logs are in {}", directory.display());
    (scenario.run)(installs, &directory);
    Ok(())
}
