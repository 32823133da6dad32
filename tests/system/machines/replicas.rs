//! The replicas: `trimtab serve` processes, each on its own host. Also runs `trimtab` commands
//! against them.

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

/// The ports of every replica. The replicas can use the same ports because each has its own host.
pub(crate) const PORT: u16 = 7070;
const HTTP_PORT: u16 = 7090;

/// The number of log entries between two snapshots. It is small, so that a replica receives a
/// snapshot after an outage.
const SNAPSHOT_COUNT: &str = "50";

/// Mounts a tmpfs over the data directory, then runs a command. Arguments: the size, the data
/// directory, the command. Only this process sees the tmpfs, and the tmpfs disappears when the
/// process ends.
const SMALL_DISK_SCRIPT: &str =
    r#"mkdir -p "$2" && mount -t tmpfs -o "size=$1" tmpfs "$2" && shift 2 && exec "$@""#;

/// The replicas of one registry, each on its own host.
#[derive(Debug)]
pub(crate) struct Replicas {
    registry: Registry,
    /// The size of the tmpfs for the data of each replica. `None`: the data is on the disk of this
    /// machine.
    disk: Option<&'static str>,
    /// The value of `--mass-expiry-hold`: the delay of removals when many instances stop their
    /// keepalives at once.
    pub(crate) mass_expiry_hold: Duration,
    /// The host on which `trimtab` commands run.
    console: String,
    directory: PathBuf,
}

/// The name of the host of a replica.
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
    /// Creates replicas 1 to `count`, and does not start them.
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

    /// The ids of all replicas except these.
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

    /// The addresses of all replicas, as `--endpoints` takes them.
    pub(crate) fn endpoints(&self) -> String {
        self.registry.endpoints()
    }

    /// Gives a tmpfs of this size to each replica that starts later. The data is lost when the
    /// replica ends. `size` has the format of `mount -o size`.
    pub(crate) fn on_small_disks(&mut self, size: &'static str) {
        self.disk = Some(size);
    }

    /// Starts a replica with the data in its directory.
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

    /// Starts a new replica. It is not a member until `trimtab cluster add` adds it.
    pub(crate) fn join(&mut self, network: &Network, id: u64) {
        self.registry.add(id, address(network, id));
        self.start(network, id);
    }

    /// Waits until a replica that was removed from the cluster ends, then drops it from this list.
    pub(crate) fn wait_for_exit(&mut self, id: u64) {
        self.registry.wait(id);
        self.registry.forget(id);
    }

    /// The path at which the test process sees the data directory of a running replica.
    pub(crate) fn data_dir(&self, id: u64) -> PathBuf {
        let inside = self.registry.data_dir(id);
        let root = format!("/proc/{}/root", self.registry.process(id).id());
        Path::new(&root).join(inside.strip_prefix("/").expect("an absolute path"))
    }

    /// The HTTP status with which a replica responds to a probe.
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

    /// The number of lines with `message` in the log of a replica.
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

    /// # Panics
    /// When a replica has ended, unless [`Replicas::kill`] ended it.
    pub(crate) fn assert_running(&mut self) {
        for (id, process) in self.registry.processes() {
            let ended = process.status();
            let logs = self.directory.display();
            assert_eq!(ended, None, "replica {id} ended, see {logs}");
        }
    }

    /// Stops all replicas gracefully.
    pub(crate) fn finish(mut self) {
        for (id, process) in self.registry.processes() {
            process.close_stdin();
            let status = process.wait();
            assert!(status.success(), "replica {id} ended with {status}");
        }
    }

    /// Runs a `trimtab` command on the console, with the replicas `of` as endpoints. Returns the
    /// JSON output. If the command fails without output, returns its stderr.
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

    /// The cluster status from one replica. `None` if the command fails.
    pub(crate) fn status(&self, network: &Network, of: u64) -> Option<Value> {
        self.run_command(network, &[of], &["cluster", "status"])
            .ok()
    }

    /// Waits until one of these replicas reports a leader that is also one of them. Returns the id
    /// of the leader.
    pub(crate) fn leader(&self, network: &Network, of: &[u64]) -> u64 {
        let request = || {
            let output = of.iter().filter_map(|id| self.status(network, *id));
            output
                .filter_map(|status| status["leader_id"].as_u64())
                .find(|leader| of.contains(leader))
        };
        wait_until(&format!("a leader among {of:?}"), request)
    }

    /// The view of the service from one replica. `None` if the command fails.
    pub(crate) fn view(&self, network: &Network, of: u64) -> Option<Value> {
        let mut view = self
            .run_command(network, &[of], &["resolve", SERVICE])
            .ok()?;
        view.as_object_mut()?.remove("possibly_stale");
        Some(view)
    }

    /// Waits until all replicas have the same applied index and the same view. Returns the view.
    ///
    /// # Panics
    /// When they do not agree in time.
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

    /// Waits until a replica has applied what the others have applied now.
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

    /// The applied index of a replica, from its own status.
    fn applied(&self, network: &Network, id: u64) -> Option<u64> {
        let status = self.status(network, id)?;
        let own = status["replicas"]
            .as_array()?
            .iter()
            .find(|replica| replica["id"] == id)?;
        own["applied_index"].as_u64()
    }
}
