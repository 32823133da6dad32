//! Runs the scenarios, and checks the table of their results.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::LazyLock;
use std::thread;
use std::time::Instant;

use libtest_mimic::{Arguments, Failed, Trial};
use parking_lot::RwLock;
use trimtab_tests::time_limit;

use crate::installs::Installs;
use crate::scenarios::{ALONE, Scenario, TOGETHER};
use crate::{page, table};

/// The default number of scenarios of [`TOGETHER`] that run at the same time.
const AT_ONCE: usize = 4;

static INSTALLS: LazyLock<Result<Installs, String>> = LazyLock::new(Installs::find);

/// A scenario of [`ALONE`] takes the write lock, and the others take the read lock.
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
        Trial::test(scenario.name, || {
            let _exclusive = CORES.write();
            play(scenario)
        })
    });
    let trials: Vec<Trial> = together.chain(alone).collect();
    let all = trials.len() as u64;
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
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("stock");
    let directory = directory.join(name);
    let _absent = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory)?;
    println!("{name}: logs are in {}", directory.display());
    let begun = Instant::now();
    // The time limit ends with this thread. So it does not include the wait for the next scenario.
    let played = thread::scope(|scope| {
        let thread = scope.spawn(|| {
            time_limit::restart(name);
            (scenario.play)(installs, &directory);
        });
        thread.join()
    });
    played.map_err(|_| "the scenario panicked")?;
    println!("{name}: took {:.1?}", begun.elapsed());
    Ok(())
}
