//! Runs the script in `docs/guides/deploy-scripts.md` against real servers and a real caller.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use trimtab_tests::eventually::wait_at_most;
use trimtab_tests::process::{Process, log_file, user_command};
use trimtab_tests::registry::Registry;

use super::{ROLLED_BACK, Releases, assert_contains_in_order, only, split_args};
use crate::process::{TRIMTAB, start_registry};

const GUIDE: &str = include_str!("../../../../docs/guides/deploy-scripts.md");

/// A bake this short uses one-second intervals and requires a 36-second baseline.
const BAKE_TIME: &str = "12s";
const BASELINE: Duration = Duration::from_secs(42);
const REQUESTS_PER_SECOND: u64 = 80;

/// A generous latency threshold, because other tests compete for CPU.
const THRESHOLD: &str = "--threshold=latency=+200ms";

const DEPLOY_TIMEOUT: Duration = Duration::from_secs(240);

struct Deploy {
    script: Process,
    new: Process,
    _others: [Process; 2],
    registry: Registry,
    directory: TempDir,
}

impl Deploy {
    /// Sends v1 enough traffic for a baseline, then starts deploying a v2 with the given faults.
    fn start(faults: &str) -> Self {
        let registry = start_registry();
        let directory = tempfile::tempdir().unwrap();

        let serve = |group: &str, faults: &str| {
            let line = format!("demo server catalog {group} {group} --instances 2 {faults}");
            let server = registry.start_command(&split_args(&line));
            registry.stdout(&["wait", "catalog", group, "--ready", "2", "--timeout", "1m"]);
            server
        };
        let old = serve("v1", "");
        let new = serve("v2", faults);

        let line = format!("demo caller catalog --rate {REQUESTS_PER_SECOND}");
        let caller = registry.start_command(&split_args(&line));
        // The caller prints one line per request.
        caller.line();
        let started = Instant::now();
        while started.elapsed() < BASELINE {
            caller.line();
        }

        Self {
            script: start_script(&registry, directory.path()),
            new,
            _others: [old, caller],
            registry,
            directory,
        }
    }

    fn output(&self) -> String {
        fs::read_to_string(self.directory.path().join("script.log")).unwrap()
    }

    /// Asserts that the script exits with `code` and leaves all traffic on `serving`, and returns
    /// its output.
    #[track_caller]
    fn expect(&mut self, code: i32, serving: &str) -> String {
        let status = wait_at_most(DEPLOY_TIMEOUT, || self.script.status());
        let output = self.output();
        assert_eq!(
            status.and_then(|status| status.code()),
            Some(code),
            "{output}"
        );

        let view = self.registry.json(&["resolve", "catalog"]);
        assert_eq!(view["route"]["weights"], only(serving), "{output}");
        output
    }
}

fn start_script(registry: &Registry, directory: &Path) -> Process {
    let (_, rest) = GUIDE.split_once("```sh\n").unwrap();
    let (script, _) = rest.split_once("```").unwrap();

    let bake = format!("--for {BAKE_TIME} {THRESHOLD}");
    let script = script
        .replace("v42", "v2")
        .replace("25%", "40%")
        .replace("--for 10m", &bake)
        .replace("--for 30m", &bake);

    let bin_dir = Path::new(TRIMTAB).parent().unwrap().display();
    let script = format!("exec >&2\nPATH={bin_dir}:$PATH\n{script}");
    let mut command = user_command("sh", &["-c", &script]);
    command
        .env("TRIMTAB_ENDPOINTS", registry.endpoints())
        .stderr(log_file("script", directory));
    Process::start_with_lines_and_stderr("deploy", command)
}

#[test]
fn healthy_release_ships_and_the_old_one_is_torn_down() {
    let mut deploy = Deploy::start("");
    let output = deploy.expect(0, "v2");
    assert_contains_in_order(&output, &["v2 passed", "v2 passed"]);

    deploy.registry.until(&["resolve", "catalog"], |view| {
        let mut instances = view["instances"].as_array().unwrap().iter();
        instances.all(|instance| instance["group"] == "v2")
    });

    deploy.script = start_script(&deploy.registry, deploy.directory.path());
    assert_contains_in_order(
        &deploy.expect(0, "v2"),
        &["already baked", "nothing to tear down"],
    );
}

#[test]
fn stale_job_changes_nothing() {
    let releases = Releases::new(&["catalog"]);
    releases.expect(0, "switch catalog v2");
    releases.expect(0, "switch catalog v3");

    let directory = tempfile::tempdir().unwrap();
    let mut script = start_script(&releases.registry, directory.path());
    assert_eq!(script.wait().code(), Some(1));
    assert_eq!(releases.weights("catalog"), only("v3"));
}

#[test]
fn failing_release_is_rolled_back() {
    let output = Deploy::start("--fail 20%").expect(ROLLED_BACK, "v1");
    assert_contains_in_order(&output, &["v2 rolled back", "v2 has an error rate of"]);
    assert!(!output.contains("v2 passed"), "{output}");
}

#[test]
fn release_with_missing_field_is_rolled_back() {
    let output = Deploy::start("--no-title 100%").expect(ROLLED_BACK, "v1");
    assert_contains_in_order(&output, &["v2 rolled back", "v2 is missing protobuf field"]);
    assert!(!output.contains("v2 passed"), "{output}");
}

#[test]
fn release_that_gets_slow_after_the_switch_is_rolled_back() {
    let mut deploy = Deploy::start("");
    let switched = wait_at_most(DEPLOY_TIMEOUT, || {
        let output = deploy.output();
        assert!(deploy.script.status().is_none(), "{output}");
        (output.matches("in effect on").count() == 2).then_some(())
    });
    assert!(switched.is_some(), "{}", deploy.output());

    deploy.new.send_line("--slow 1500");
    let output = deploy.expect(ROLLED_BACK, "v1");
    assert_contains_in_order(
        &output,
        &[
            "v2 passed",
            "stepped back from 100% to 90%",
            "v2 rolled back",
        ],
    );
}
