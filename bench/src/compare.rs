//! The `compare` command, which runs each workload against each backend in turn.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use tokio::time::timeout;

use crate::backends::Backend;
use crate::backends::null::Null;
use crate::backends::trimtab::{Certificates, Trimtab};
use crate::bounds;
use crate::error::{Error, Result};
use crate::host_info::{CpuTicks, HostInfo};
use crate::process::raise_file_limit;
use crate::report::{BackendInfo, FailedRun, Report, is_trimtab};
use crate::results::Results;
use crate::server_args::ServerArgs;
use crate::workloads::{Profile, Trial, WORKLOADS, Workload};

/// How many extra rounds a workload gets for each regular one, if it misses a bound.
const EXTRA_ROUNDS_FACTOR: usize = 3;

pub(crate) const EXAMPLES: &str = "\
Requires etcd 3.7, either on PATH or specified with --etcd (see docs/internals/performance.md).
Servers and registered instances only use loopback addresses, and server data is deleted afterward.

Examples:
  cargo run --release -p trimtab-bench -- compare
  cargo run --release -p trimtab-bench -- compare --check
  cargo run --release -p trimtab-bench -- compare --only register,lookup --backends trimtab,null
  cargo run --release -p trimtab-bench -- compare --output run.json";

/// Base timeout for a run, extended by 1 ms for each of [`Profile::instances`].
const RUN_TIMEOUT: Duration = Duration::from_secs(240);

#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// Run a short smoke test of each workload, without evaluating bounds
    #[arg(long)]
    quick: bool,
    /// Exit with status 1 if Trimtab fails a run or misses a bound, or with 75 if the machine was
    /// busy or a bound has no reference data. A workload that misses a bound gets extra rounds
    #[arg(long, conflicts_with_all = ["quick", "backends", "instances", "services"])]
    check: bool,
    /// Run only these workloads
    #[arg(long, value_name = "WORKLOAD,...", value_delimiter = ',')]
    only: Vec<String>,
    /// Run only these backends: null, trimtab, trimtab-tls, etcd
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    backends: Vec<String>,
    /// Number of runs per workload and backend [default: 3, or 1 with --quick]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=50))]
    rounds: Option<u8>,
    /// Number of instances in the `memory` workload [default: 100000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1_000..=2_000_000))]
    instances: Option<u32>,
    /// Number of services in the `fleet` workload [default: 10000, or 100 with --quick]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(20..=20_000))]
    services: Option<u16>,
    /// Write all measurements to a JSON file
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    servers: ServerArgs,
}

impl CompareArgs {
    fn profile(&self) -> Profile {
        let mut profile = if self.quick {
            Profile::quick()
        } else {
            Profile::full()
        };
        profile.rounds = self.rounds.map_or(profile.rounds, usize::from);
        let instances = self.instances.and_then(|count| usize::try_from(count).ok());
        profile.instances = instances.unwrap_or(profile.instances);
        profile.services = self.services.map_or(profile.services, usize::from);
        profile
    }

    fn workloads(&self) -> Result<Vec<&'static Workload>> {
        let names: Vec<&str> = WORKLOADS.iter().map(|workload| workload.name).collect();
        check_names("--only", &self.only, &names)?;
        let is_selected = |workload: &&Workload| {
            self.only.is_empty() || self.only.iter().any(|name| name == workload.name)
        };
        Ok(WORKLOADS.iter().filter(is_selected).collect())
    }

    /// Returns the selected backends that at least one of `workloads` uses.
    fn backends(&self, workloads: &[&Workload]) -> Result<Vec<Box<dyn Backend>>> {
        let names = ["null", "trimtab", "trimtab-tls", "etcd"];
        check_names("--backends", &self.backends, &names)?;
        let mut backends: Vec<Box<dyn Backend>> = Vec::new();
        for name in names {
            let is_selected = self.backends.iter().any(|selected| selected == name);
            let is_used = workloads
                .iter()
                .any(|workload| workload.backends.contains(&name));
            if is_used && (is_selected || self.backends.is_empty()) {
                backends.push(match name {
                    "null" => Box::new(Null),
                    "trimtab" => Box::new(self.servers.trimtab()?),
                    "trimtab-tls" => Box::new(Trimtab {
                        certificates: Some(Certificates::new()?),
                        ..self.servers.trimtab()?
                    }),
                    _ => Box::new(self.servers.etcd()),
                });
            }
        }
        Ok(backends)
    }
}

/// Returns an error if `given` contains a name that isn't in `names`.
fn check_names(flag: &str, given: &[String], names: &[&str]) -> Result<()> {
    match given.iter().find(|name| !names.contains(&name.as_str())) {
        None => Ok(()),
        Some(name) => {
            let names = names.join(", ");
            Err(Error::Other(format!(
                "invalid value {name:?} for {flag}: expected one of {names}"
            )))
        }
    }
}

pub(crate) async fn run(args: &CompareArgs) -> Result<()> {
    let profile = args.profile();
    let workloads = args.workloads()?;
    for workload in &workloads {
        log(&format!("{:>12}: {}", workload.name, workload.description));
    }

    let backends = args.backends(&workloads)?;
    raise_file_limit();
    let directory = args.servers.create_directory()?;
    let mut report = Report {
        host: HostInfo::read(directory.path())?,
        profile,
        backends: describe(&backends)?,
        failures: Vec::new(),
        extended: Vec::new(),
        results: Results::default(),
    };
    log(&report.host.to_string());

    let ticks = CpuTicks::read()?;
    let rounds = report.profile.rounds;
    run_all(&workloads, &backends, rounds, directory.path(), &mut report).await?;

    // With dozens of bounds and a few noisy rounds each, one is often missed by chance. The extra
    // rounds are added to the earlier ones, so a real slowdown still shows in the median.
    if args.check && check_runs(&report.failures, args.check).is_ok() {
        let missed = missed_workloads(&workloads, &report.results);
        report.extended = missed.iter().map(|workload| workload.name).collect();
        let rounds = rounds * EXTRA_ROUNDS_FACTOR;
        run_all(&missed, &backends, rounds, directory.path(), &mut report).await?;
    }
    report.host.other_load = CpuTicks::read()?.other_load_since(ticks);

    if let Some(path) = &args.output {
        let text = serde_json::to_string_pretty(&report)
            .map_err(Error::other("encode the results"))?
            + "\n";
        fs::write(path, text).map_err(Error::io(format!("write {}", path.display())))?;
    }

    let verdicts = if args.quick {
        bounds::Verdicts::default()
    } else {
        let names: Vec<&str> = workloads.iter().map(|workload| workload.name).collect();
        bounds::evaluate(&report.results, &names)
    };
    writeln!(io::stdout(), "{}\n{}", verdicts.table, report.markdown())
        .map_err(Error::io("print the results"))?;

    if args.check && report.host.was_busy() {
        let reason = "other processes were using the CPU. Rerun on an idle machine";
        return Err(Error::Inconclusive(reason.to_owned()));
    }
    check_runs(&report.failures, args.check)?;
    if args.check { verdicts.check() } else { Ok(()) }
}

/// Returns an error if a run failed.
///
/// When checking bounds, only Trimtab's runs count. etcd times out on a slow machine, which only
/// matters if it leaves a bound without data.
fn check_runs(failures: &[FailedRun], is_checking_bounds: bool) -> Result<()> {
    let messages: Vec<&str> = failures
        .iter()
        .filter(|run| !is_checking_bounds || is_trimtab(run.backend))
        .map(|run| run.message.as_str())
        .collect();

    if messages.is_empty() {
        Ok(())
    } else {
        Err(Error::Other(messages.join("\n")))
    }
}

/// Returns the workloads in which Trimtab missed a bound.
fn missed_workloads(workloads: &[&'static Workload], results: &Results) -> Vec<&'static Workload> {
    let has_missed =
        |workload: &&Workload| bounds::evaluate(results, &[workload.name]).has_failures();
    workloads.iter().copied().filter(has_missed).collect()
}

/// Describes each backend for the report, failing if one isn't installed.
fn describe(backends: &[Box<dyn Backend>]) -> Result<Vec<BackendInfo>> {
    let describe = |backend: &dyn Backend| {
        let name = backend.name();
        let version = backend.version().map_err(|error| {
            Error::Other(format!(
                "{name} is missing: {error}. Install it (see docs/internals/performance.md), or \
                 exclude it with --backends and omit --check"
            ))
        })?;
        Ok(BackendInfo {
            name,
            version,
            durability: backend.durability(),
        })
    };
    backends
        .iter()
        .map(|backend| describe(&**backend))
        .collect()
}

/// Runs all workloads, recording any failures in the report instead of stopping.
async fn run_all(
    workloads: &[&'static Workload],
    backends: &[Box<dyn Backend>],
    rounds: usize,
    directory: &Path,
    report: &mut Report,
) -> Result<()> {
    let plan = plan_runs(workloads, backends, rounds);
    for (number, (workload, backend)) in plan.iter().enumerate() {
        let directory =
            tempfile::tempdir_in(directory).map_err(Error::io("create a data directory"))?;
        let limit = RUN_TIMEOUT + Duration::from_millis(report.profile.instances as u64);
        let trial = Trial {
            workload: workload.name,
            backend: *backend,
            profile: &report.profile,
            directory: directory.path(),
            results: &mut report.results,
        };

        let started_at = Instant::now();
        let result = timeout(limit, (workload.run)(trial))
            .await
            .unwrap_or_else(|_| Err(Error::Timeout("the workload".to_owned(), limit)));

        let run = format!("{} with {}", workload.name, backend.name());
        let seconds = started_at.elapsed().as_secs_f64();
        log(&format!(
            "{} of {}: {run}: {seconds:.1} s",
            number + 1,
            plan.len()
        ));
        if let Err(error) = result {
            let message = format!("{run} failed: {error}");
            log(&message);
            report.failures.push(FailedRun {
                backend: backend.name(),
                message,
            });
        }
    }
    Ok(())
}

/// Returns the runs in execution order, rotating the backends each round to avoid ordering bias.
fn plan_runs<'a>(
    workloads: &[&'static Workload],
    backends: &'a [Box<dyn Backend>],
    rounds: usize,
) -> Vec<(&'static Workload, &'a dyn Backend)> {
    let mut plan = Vec::new();
    for &workload in workloads {
        let backends = backends.iter().map(|backend| &**backend);
        let mut backends: Vec<&dyn Backend> = backends
            .filter(|backend| workload.backends.contains(&backend.name()))
            .collect();
        for _ in 0..rounds {
            plan.extend(backends.iter().map(|&backend| (workload, backend)));
            if !backends.is_empty() {
                backends.rotate_left(1);
            }
        }
    }
    plan
}

/// Writes a progress message to stderr.
pub(crate) fn log(message: &str) {
    // A closed stderr shouldn't abort the benchmark.
    let _closed = writeln!(io::stderr(), "{message}");
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::Cli;
    use crate::backends::etcd::Etcd;
    use crate::results::RowKey;
    use crate::workloads::{long_windows, rollouts};

    #[test]
    fn only_workloads_that_miss_a_bound_get_extra_rounds() {
        let mut results = Results::default();
        let mut workloads = Vec::new();
        for (name, metric, percent) in [
            ("dependencies", rollouts::dependencies::ADDED_CPU, 1.0),
            ("long-windows", long_windows::ADDED_CPU, 50.0),
        ] {
            let key = RowKey {
                workload: name,
                case: "1000 services",
                metric,
            };
            results.add("trimtab", key, percent);
            workloads.extend(WORKLOADS.iter().find(|workload| workload.name == name));
        }

        let missed = missed_workloads(&workloads, &results);
        let names: Vec<&str> = missed.iter().map(|workload| workload.name).collect();
        assert_eq!(names, ["long-windows"]);
    }

    #[test]
    fn only_trimtabs_failed_runs_count_when_checking_bounds() {
        let failed = |backend| {
            let message = "timed out".to_owned();
            [FailedRun { backend, message }]
        };
        assert!(check_runs(&failed("etcd"), false).is_err());
        assert!(check_runs(&failed("etcd"), true).is_ok());
        assert!(check_runs(&failed("trimtab"), true).is_err());
        assert!(check_runs(&failed("trimtab-tls"), true).is_err());
    }

    #[test]
    fn missing_binary_is_an_error() {
        let missing = Etcd {
            program: "/nonexistent/etcd".into(),
        };
        let error = describe(&[Box::new(Null), Box::new(missing)]).unwrap_err();
        assert!(error.to_string().starts_with("etcd is missing"), "{error}");
    }

    #[test]
    fn check_flag_conflicts_with_backends_flag() {
        let parse = |flags: &str| Cli::try_parse_from(flags.split(' '));
        assert!(parse("bench compare --backends trimtab").is_ok());
        assert!(parse("bench compare --backends trimtab --check").is_err());
    }
}
