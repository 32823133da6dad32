//! Runs a `trimtab serve` process on each replica host, and CLI commands against them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;
use trimtab_tests::process::clear_trimtab_env;
use trimtab_tests::registry::Registry;

use crate::actors::SERVICE;
use crate::network::Network;

/// The binary under test.
pub(crate) const TRIMTAB: &str = env!("CARGO_BIN_EXE_trimtab");

/// Each replica has its own host, so they all use the same ports.
pub(crate) const PORT: u16 = 7070;
const HTTP_PORT: u16 = 7090;

/// Log entries between snapshots, low enough that a replica needs one to catch up after an outage.
const SNAPSHOT_COUNT: &str = "50";

/// Mounts a tmpfs over the data directory and runs a command. Takes the size, directory and command
/// as arguments. The mount is private to the process and disappears when it exits.
const SMALL_DISK_SCRIPT: &str =
    r#"mkdir -p "$2" && mount -t tmpfs -o "size=$1" tmpfs "$2" && shift 2 && exec "$@""#;

/// The replicas of one registry, each on its own host.
#[derive(Debug)]
pub(crate) struct Replicas {
    registry: Registry,
    /// Size of each replica's tmpfs, or `None` to use the real disk.
    disk: Option<&'static str>,
    /// The value of `--mass-expiry-hold`.
    pub(crate) mass_expiry_hold: Duration,
    /// The host on which `trimtab` commands run.
    console: String,
    directory: PathBuf,
}

/// Returns a replica's hostname.
pub(crate) fn host(id: u64) -> String {
    format!("r{id}")
}

fn address(network: &Network, id: u64) -> SocketAddr {
    SocketAddr::from((network.address(&host(id)), PORT))
}

fn http_address(network: &Network, id: u64) -> String {
    format!("{}:{HTTP_PORT}", network.address(&host(id)))
}

impl Replicas {
    /// Configures replicas 1 to `count` without starting them.
    pub(crate) fn new(network: &Network, count: u64, console: &str, directory: &Path) -> Self {
        let addresses = (1..=count).map(|id| address(network, id));
        let harness = Harness::at(addresses).default_election_timeout();
        Self {
            registry: harness.directory(directory).prepare(TRIMTAB),
            disk: None,
            mass_expiry_hold: Duration::from_secs(60),
            console: console.to_owned(),
            directory: directory.to_owned(),
        }
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.registry.ids()
    }

    /// Returns all replica IDs except `excluded`.
    pub(crate) fn others(&self, excluded: &[u64]) -> Vec<u64> {
        self.registry.others(excluded)
    }

    pub(crate) fn address(&self, id: u64) -> String {
        self.registry.address(id)
    }

    pub(crate) fn addresses(&self) -> Vec<(u64, String)> {
        let ids = self.ids().into_iter();
        ids.map(|id| (id, self.address(id))).collect()
    }

    /// Returns all replica addresses, formatted for `--endpoints`.
    pub(crate) fn endpoints(&self) -> String {
        self.registry.endpoints()
    }

    /// Puts the data for subsequently started replicas on a tmpfs, so it's lost when they exit.
    /// `size` uses the `mount -o size` format.
    pub(crate) fn on_small_disks(&mut self, size: &'static str) {
        self.disk = Some(size);
    }

    /// Starts a replica, keeping any existing data.
    pub(crate) fn start(&mut self, network: &Network, id: u64) {
        let mut command = match self.disk {
            None => network.command(&host(id), TRIMTAB),
            Some(size) => {
                let mut command = network.command(&host(id), "sh");
                command.args(["-c", SMALL_DISK_SCRIPT, "sh", size]);
                command.arg(self.registry.data_dir(id)).arg(TRIMTAB);
                command
            }
        };
        clear_trimtab_env(&mut command);
        let hold = format!("{}ms", self.mass_expiry_hold.as_millis());
        let flags = ["--snapshot-count", SNAPSHOT_COUNT, "--mass-expiry-hold"];
        let http = http_address(network, id);
        let flags = [&flags[..], &[&hold, "--http", &http]].concat();
        self.registry.launch_with(id, command, &flags);
    }

    /// Starts a new replica, which waits to be added with `trimtab cluster add`.
    pub(crate) fn join(&mut self, network: &Network, id: u64) {
        self.registry.add(id, address(network, id));
        self.start(network, id);
    }

    /// Waits for a removed replica to exit, then stops tracking it.
    pub(crate) fn wait_for_exit(&mut self, id: u64) {
        self.registry.wait(id);
        self.registry.forget(id);
    }

    /// Returns a path to a running replica's data directory from outside its mount namespace.
    pub(crate) fn data_dir(&self, id: u64) -> PathBuf {
        let inside = self.registry.data_dir(id);
        let root = format!("/proc/{}/root", self.registry.process(id).id());
        Path::new(&root).join(inside.strip_prefix("/").expect("an absolute path"))
    }

    /// Sends an HTTP probe to a replica and returns the status code.
    pub(crate) fn probe(&self, network: &Network, id: u64, path: &str) -> String {
        let mut curl = network.command(&self.console, "curl");
        curl.args([
            "--silent",
            "--noproxy",
            "*",
            "--max-time",
            "20",
            "--output",
            "/dev/null",
        ]);
        curl.args([
            "--write-out",
            "%{http_code}",
            &format!("http://{}{path}", http_address(network, id)),
        ]);
        let output = curl.output().expect("curl is installed");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Counts the lines in a replica's log that contain `message`.
    pub(crate) fn count_log_lines(&self, id: u64, message: &str) -> usize {
        let log = self.registry.log(id);
        log.lines().filter(|line| line.contains(message)).count()
    }

    pub(crate) fn kill(&mut self, id: u64) {
        self.registry.kill(id);
    }

    pub(crate) fn signal(&self, id: u64, signal: Signal) {
        self.registry.process(id).signal(signal);
    }

    /// Asserts that no replica has exited, other than through [`Replicas::kill`].
    pub(crate) fn assert_running(&mut self) {
        for (id, process) in self.registry.processes() {
            let ended = process.status();
            let logs = self.directory.display();
            assert_eq!(ended, None, "replica {id} exited, see {logs}");
        }
    }

    /// Stops all replicas gracefully.
    pub(crate) fn finish(mut self) {
        for (id, process) in self.registry.processes() {
            process.close_stdin();
            let status = process.wait();
            assert!(status.success(), "replica {id} exited with {status}");
        }
    }

    /// Runs a `trimtab` command from the console host against the given replicas. Returns its JSON
    /// output, or its stderr if it fails without producing any.
    pub(crate) fn run_command(
        &self,
        network: &Network,
        of: &[u64],
        arguments: &[&str],
    ) -> Result<Value, String> {
        let endpoints: Vec<String> = of.iter().map(|id| self.address(*id)).collect();
        let mut command = network.command(&self.console, TRIMTAB);
        command.args([
            "--output",
            "json",
            "--timeout",
            "5s",
            "--endpoints",
            &endpoints.join(","),
        ]);
        let output = command
            .args(arguments)
            .output()
            .expect("trimtab can be run");
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.stdout.is_empty() && !output.status.success() {
            return Err(message);
        }
        serde_json::from_slice(&output.stdout).map_err(|error| format!("{error}; {message}"))
    }

    /// Returns the cluster status from one replica, or `None` if the command fails.
    pub(crate) fn status(&self, network: &Network, of: u64) -> Option<Value> {
        self.run_command(network, &[of], &["cluster", "status"])
            .ok()
    }

    /// Waits for the given replicas to elect a leader among themselves, and returns its ID.
    pub(crate) fn leader(&self, network: &Network, of: &[u64]) -> u64 {
        let request = || {
            let output = of.iter().filter_map(|id| self.status(network, *id));
            output
                .filter_map(|status| status["leader_id"].as_u64())
                .find(|leader| of.contains(leader))
        };
        wait_until(&format!("a leader among {of:?}"), request)
    }

    /// Returns the service's view from one replica, or `None` if the command fails.
    pub(crate) fn view(&self, network: &Network, of: u64) -> Option<Value> {
        let mut view = self
            .run_command(network, &[of], &["resolve", SERVICE])
            .ok()?;
        view.as_object_mut()?.remove("possibly_stale");
        Some(view)
    }

    /// Waits until all replicas have the same applied index and view, and returns the view. Panics
    /// on timeout.
    pub(crate) fn wait_for_agreement(&self, network: &Network) -> Value {
        let ids = self.ids();
        wait_until("the replicas to agree", || {
            let applied = ids
                .iter()
                .map(|id| self.applied(network, *id))
                .collect::<Option<Vec<u64>>>()?;
            let views = ids
                .iter()
                .map(|id| self.view(network, *id))
                .collect::<Option<Vec<Value>>>()?;
            let is_one = applied.windows(2).all(|two| two[0] == two[1])
                && views.windows(2).all(|two| two[0] == two[1]);
            is_one.then(|| views[0].clone())
        })
    }

    /// Waits for a replica to reach the others' current applied index.
    pub(crate) fn caught_up(&self, network: &Network, id: u64) {
        let others = self.others(&[id]);
        let newest = wait_until("the other replicas to answer", || {
            let applied = others
                .iter()
                .filter_map(|other| self.applied(network, *other));
            applied.max()
        });
        wait_until(&format!("replica {id} to catch up"), || {
            (self.applied(network, id)? >= newest).then_some(())
        });
    }

    /// Returns a replica's self-reported applied index.
    fn applied(&self, network: &Network, id: u64) -> Option<u64> {
        let status = self.status(network, id)?;
        let own = status["replicas"]
            .as_array()?
            .iter()
            .find(|replica| replica["id"] == id)?;
        own["applied_index"].as_u64()
    }
}
