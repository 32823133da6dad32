//! Runs the scenarios, and checks the table of their results.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::LazyLock;

use libtest_mimic::{Arguments, Failed, Trial};
use parking_lot::RwLock;

use crate::installs::Installs;
use crate::scenarios::{ALONE, MEASUREMENTS, Scenario, TOGETHER};
use crate::{page, table};

/// The default number of scenarios of [`TOGETHER`] that run at the same time.
const AT_ONCE: usize = 4;

static INSTALLS: LazyLock<Result<Installs, String>> = LazyLock::new(Installs::find);

/// A scenario of [`ALONE`] takes the write lock, and the others take the read lock. Under
/// nextest each scenario has its own process, and `.config/nextest.toml` has the same rule.
static CORES: RwLock<()> = RwLock::new(());

pub(crate) fn run() -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(AT_ONCE);
    let together = TOGETHER.iter().map(|scenario| {
        Trial::test(scenario.name, || {
            let _shared = CORES.read();
            play(scenario)
        })
    });
    let alone = ALONE.iter().map(|scenario| {
        Trial::test(format!("alone::{}", scenario.name), || {
            let _exclusive = CORES.write();
            play(scenario)
        })
    });
    let mut trials: Vec<Trial> = together.chain(alone).collect();
    let all = trials.len() as u64;
    trials.extend(
        MEASUREMENTS
            .iter()
            .map(|scenario| Trial::test(scenario.name, || play(scenario)).with_ignored_flag(true)),
    );

    let conclusion = libtest_mimic::run(&arguments, trials);
    let problems = page::check(&table::rows(), conclusion.num_passed == all);
    if problems.is_empty() {
        return conclusion.exit_code();
    }
    println!("{}", problems.join("\n"));
    ExitCode::FAILURE
}

fn play(scenario: &Scenario) -> Result<(), Failed> {
    let installs = INSTALLS.as_ref();
    let installs = installs.map_err(|missing| format!("{missing}. Run .ci/install"))?;
    let name = scenario.name;
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("interop");
    let directory = directory.join(name);
    let _absent = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory)?;
    println!("{name}: logs are in {}", directory.display());
    (scenario.play)(installs, &directory);
    Ok(())
}
