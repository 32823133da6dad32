//! A cluster of `trimtab serve` subprocesses, created by [`Harness`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::{fs, thread};

use crate::certificates::Certificates;
use crate::harness::Harness;
use crate::process::{Process, Signal, command, log_file};
use crate::proxy::{Proxy, Throttle};

mod commands;

/// Number of trailing lines printed from each replica's log when a test fails.
const LOG_TAIL_LINES: usize = 30;

/// A registry whose replica processes can be killed and restarted with their data intact.
///
/// Methods panic if given an unknown replica ID, or if they need a replica that isn't running.
#[derive(Debug)]
pub struct Registry {
    // Declared first so that the processes are killed before the harness deletes their directory.
    processes: BTreeMap<u64, Process>,
    harness: Harness,
    binary: PathBuf,
    /// Each replica's `--listen`, `--peers` and `--join` flags.
    membership: BTreeMap<u64, Vec<String>>,
    /// A TCP load balancer for the xDS ports.
    xds_balancer: Option<Proxy>,
    /// Certificate directory for CLI commands. Defaults to an operator's, or `None` without TLS.
    pub tls: Option<PathBuf>,
}

impl Registry {
    pub(crate) fn new(harness: Harness, binary: &Path) -> Self {
        let addresses = &harness.addresses;
        let peers = addresses.iter().map(|(id, at)| format!("{id}={at}"));
        let flag = match Vec::from_iter(addresses.values()).as_slice() {
            [address] => format!("--listen={address}"),
            _ => format!("--peers={}", Vec::from_iter(peers).join(",")),
        };
        let membership = addresses.keys().map(|id| (*id, vec![flag.clone()]));
        let certificates = harness.certificates.as_ref();
        Self {
            processes: BTreeMap::new(),
            binary: binary.to_owned(),
            membership: membership.collect(),
            xds_balancer: None,
            tls: certificates.map(|certificates| certificates.dir_for("operator/ann")),
            harness,
        }
    }

    /// Configures a new replica to join the cluster, without starting it.
    pub fn add(&mut self, id: u64, address: SocketAddr) {
        let join = format!("--join={}", self.endpoints());
        let flags = vec![join, format!("--listen={address}")];
        self.membership.insert(id, flags);
        self.harness.addresses.insert(id, address);
    }

    /// Kills a replica that isn't a cluster member and stops tracking it.
    pub fn forget(&mut self, id: u64) {
        self.kill(id);
        self.harness.addresses.remove(&id);
    }

    /// Starts replicas from their existing data, if any, and waits until they're ready.
    pub fn start(&mut self, ids: &[u64]) {
        for id in ids {
            self.launch(*id);
        }
        self.wait_until_ready(ids);
    }

    /// Waits for each replica's "ready" line, which is printed only once per process.
    pub fn wait_until_ready(&self, ids: &[u64]) {
        for id in ids {
            let line = self.process(*id).line();
            assert!(line.contains(&format!("replica {id} ready")), "{line}");
        }
    }

    /// Starts a replica without waiting for it, killing any previous process first.
    pub fn launch(&mut self, id: u64) -> &Process {
        self.launch_with(id, command(&self.binary), &[])
    }

    /// Like [`Registry::launch`], but with a custom base command and extra flags for this run only.
    pub fn launch_with(&mut self, id: u64, mut trimtab: Command, flags: &[&str]) -> &Process {
        self.kill(id);
        let name = format!("replica-{id}");
        trimtab.args(["serve", "--until-stdin-closes"]);
        trimtab.args(&self.membership[&id]);
        trimtab.args(self.harness.arguments(id)).args(flags);
        trimtab.stderr(log_file(&name, &self.harness.directory));
        let process = Process::start_with_lines_and_stderr(&name, trimtab);
        self.processes.entry(id).or_insert(process)
    }

    /// Kills a replica with SIGKILL if it's running.
    pub fn kill(&mut self, id: u64) {
        self.processes.remove(&id);
    }

    /// Kills a replica with SIGKILL and deletes its data directory.
    pub fn lose_data(&mut self, id: u64) {
        self.kill(id);
        fs::remove_dir_all(self.data_dir(id)).expect("a data directory");
    }

    /// Stops a replica gracefully, and returns its exit code.
    pub fn stop(&mut self, id: u64) -> Option<i32> {
        let process = self.processes.remove(&id);
        process.expect("the replica runs").terminate()
    }

    /// Waits for a replica to exit on its own.
    pub fn wait(&mut self, id: u64) -> ExitStatus {
        let process = self.processes.remove(&id);
        process.expect("the replica runs").wait()
    }

    /// Suspends a replica with SIGSTOP.
    pub fn freeze(&self, id: u64) {
        self.process(id).signal(Signal::STOP);
    }

    /// Resumes a frozen replica with SIGCONT.
    pub fn thaw(&self, id: u64) {
        self.process(id).signal(Signal::CONT);
    }

    /// Returns a replica's process.
    pub fn process(&self, id: u64) -> &Process {
        self.processes.get(&id).expect("the replica runs")
    }

    /// Iterates over the running replicas' IDs and processes.
    pub fn processes(&mut self) -> impl Iterator<Item = (u64, &mut Process)> {
        let processes = self.processes.iter_mut();
        processes.map(|(id, process)| (*id, process))
    }

    /// Returns the IDs of all replicas, including stopped ones.
    pub fn ids(&self) -> Vec<u64> {
        self.others(&[])
    }

    /// Returns the IDs of all replicas except `excluded`.
    pub fn others(&self, excluded: &[u64]) -> Vec<u64> {
        let ids = self.harness.addresses.keys().copied();
        ids.filter(|id| !excluded.contains(id)).collect()
    }

    /// Returns a replica's main listen address.
    pub fn address(&self, id: u64) -> String {
        self.endpoints_for(&[id])
    }

    /// Returns an `--endpoints` value listing all replicas.
    pub fn endpoints(&self) -> String {
        self.endpoints_for(&self.ids())
    }

    /// Returns an `--endpoints` value listing the given replicas in order.
    pub fn endpoints_for(&self, ids: &[u64]) -> String {
        self.harness.endpoints_for(ids)
    }

    /// Returns a replica's address for a protocol enabled with [`Harness::ports`].
    pub fn port(&self, id: u64, name: &'static str) -> &str {
        &self.harness.ports[&(id, name)]
    }

    /// Returns each running replica's address for a protocol enabled with [`Harness::ports`].
    pub fn ports(&self, name: &'static str) -> Vec<String> {
        let running = self.processes.keys();
        running.map(|id| self.port(*id, name).to_owned()).collect()
    }

    /// Starts a TCP load balancer in front of the running replicas' xDS ports.
    pub fn balance_xds(&mut self, throttle: Throttle) {
        let ports = self.ports("xds");
        let targets = Vec::from_iter(ports.iter().map(String::as_str));
        self.xds_balancer = Some(Proxy::start_throttled(&targets, throttle));
    }

    /// Returns the xDS load balancer's address, falling back to replica 1's, for clients that only
    /// accept a single address.
    pub fn xds(&self) -> String {
        let balancer = self.xds_balancer.as_ref();
        balancer.map_or_else(|| self.port(1, "xds").to_owned(), Proxy::address)
    }

    /// Returns the registry's certificates. Requires TLS.
    pub fn certificates(&self) -> &Certificates {
        let certificates = self.harness.certificates.as_ref();
        certificates.expect("a registry with TLS")
    }

    /// Returns a replica's data directory.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.harness.data_dir(id)
    }

    /// Returns a path for a scratch file alongside the data directories.
    pub fn temp_path(&self, name: &str) -> String {
        self.harness.directory.join(name).display().to_string()
    }

    /// Returns a replica's log, including output from before any restarts.
    pub fn log(&self, id: u64) -> String {
        fs::read_to_string(self.temp_path(&format!("replica-{id}.log"))).unwrap_or_default()
    }
}

impl Drop for Registry {
    #[allow(clippy::print_stderr, reason = "the logs explain a failed test")]
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }
        for id in self.ids() {
            let log = self.log(id);
            let lines = Vec::from_iter(log.lines());
            let end = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
            eprintln!("--- replica {id} log (last lines)\n{end}");
        }
    }
}
