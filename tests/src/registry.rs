//! Replicas as processes of `trimtab serve`. [`Harness`] creates them.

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

/// The number of lines from the end of each log that a failed test prints.
const LOG_TAIL_LINES: usize = 30;

/// The replicas of one registry. A test can kill a replica, and start it again with its data.
///
/// A method that takes an id panics if that replica does not exist. It also panics if it needs the
/// process of the replica, and the replica does not run.
#[derive(Debug)]
pub struct Registry {
    // The processes are dropped before the harness deletes their directory.
    processes: BTreeMap<u64, Process>,
    harness: Harness,
    binary: PathBuf,
    /// The flags of each replica that name its own address and the other replicas.
    membership: BTreeMap<u64, Vec<String>>,
    /// A TCP load balancer for the xDS ports.
    xds_balancer: Option<Proxy>,
    /// The certificate that commands use. It begins as that of an operator. `None`: without TLS.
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

    /// Adds a replica that joins the existing ones when it is started.
    pub fn add(&mut self, id: u64, address: SocketAddr) {
        let join = format!("--join={}", self.endpoints());
        let flags = vec![join, format!("--listen={address}")];
        self.membership.insert(id, flags);
        self.harness.addresses.insert(id, address);
    }

    /// Kills a replica that is not a member, and deletes it from this list.
    pub fn forget(&mut self, id: u64) {
        self.kill(id);
        self.harness.addresses.remove(&id);
    }

    /// Starts replicas with the data that they have, and waits until each of them serves.
    pub fn start(&mut self, ids: &[u64]) {
        for id in ids {
            self.launch(*id);
        }
        self.wait_until_ready(ids);
    }

    /// Waits until these replicas print that they serve. Each process prints this once.
    pub fn wait_until_ready(&self, ids: &[u64]) {
        for id in ids {
            let line = self.process(*id).line();
            assert!(line.contains(&format!("replica {id} ready")), "{line}");
        }
    }

    /// Starts a replica, and does not wait. If the replica runs, it is killed first.
    pub fn launch(&mut self, id: u64) -> &Process {
        self.launch_with(id, command(&self.binary), &[])
    }

    /// As [`Registry::launch`]. `trimtab` is the command that runs the program, and `flags` are
    /// additional flags for this start.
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

    /// Kills a replica (SIGKILL), if it runs.
    pub fn kill(&mut self, id: u64) {
        self.processes.remove(&id);
    }

    /// Kills a replica (SIGKILL), and deletes its data directory.
    pub fn lose_data(&mut self, id: u64) {
        self.kill(id);
        fs::remove_dir_all(self.data_dir(id)).expect("a data directory");
    }

    /// Stops a replica gracefully, and returns its exit code.
    pub fn stop(&mut self, id: u64) -> Option<i32> {
        let process = self.processes.remove(&id);
        process.expect("the replica runs").terminate()
    }

    /// Waits until a replica ends without a signal from the test.
    pub fn wait(&mut self, id: u64) -> ExitStatus {
        let process = self.processes.remove(&id);
        process.expect("the replica runs").wait()
    }

    /// Suspends the process of a replica (SIGSTOP).
    pub fn freeze(&self, id: u64) {
        self.process(id).signal(Signal::STOP);
    }

    /// Continues the process of a frozen replica (SIGCONT).
    pub fn thaw(&self, id: u64) {
        self.process(id).signal(Signal::CONT);
    }

    /// The process of a replica.
    pub fn process(&self, id: u64) -> &Process {
        self.processes.get(&id).expect("the replica runs")
    }

    /// The processes of the running replicas.
    pub fn processes(&mut self) -> impl Iterator<Item = (u64, &mut Process)> {
        let processes = self.processes.iter_mut();
        processes.map(|(id, process)| (*id, process))
    }

    /// The ids of all replicas, running or not.
    pub fn ids(&self) -> Vec<u64> {
        self.others(&[])
    }

    /// The ids of all replicas except these.
    pub fn others(&self, excluded: &[u64]) -> Vec<u64> {
        let ids = self.harness.addresses.keys().copied();
        ids.filter(|id| !excluded.contains(id)).collect()
    }

    /// The address of the main port of a replica.
    pub fn address(&self, id: u64) -> String {
        self.endpoints_for(&[id])
    }

    /// The addresses of all replicas, in the format of `--endpoints`.
    pub fn endpoints(&self) -> String {
        self.endpoints_for(&self.ids())
    }

    /// The addresses of these replicas, in this order.
    pub fn endpoints_for(&self, ids: &[u64]) -> String {
        self.harness.endpoints_for(ids)
    }

    /// The address at which a replica serves a protocol of [`Harness::ports`].
    pub fn port(&self, id: u64, name: &'static str) -> &str {
        &self.harness.ports[&(id, name)]
    }

    /// The addresses at which the running replicas serve a protocol of [`Harness::ports`].
    pub fn ports(&self, name: &'static str) -> Vec<String> {
        let running = self.processes.keys();
        running.map(|id| self.port(*id, name).to_owned()).collect()
    }

    /// Starts a TCP load balancer before the xDS ports of the running replicas.
    pub fn balance_xds(&mut self, throttle: Throttle) {
        let ports = self.ports("xds");
        let targets = Vec::from_iter(ports.iter().map(String::as_str));
        self.xds_balancer = Some(Proxy::start_throttled(&targets, throttle));
    }

    /// One xDS address, for clients that accept no list: that of the load balancer if there is one,
    /// else that of replica 1.
    pub fn xds(&self) -> String {
        let balancer = self.xds_balancer.as_ref();
        balancer.map_or_else(|| self.port(1, "xds").to_owned(), Proxy::address)
    }

    /// The certificates of a registry with TLS.
    pub fn certificates(&self) -> &Certificates {
        let certificates = self.harness.certificates.as_ref();
        certificates.expect("a registry with TLS")
    }

    /// The data directory of a replica.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.harness.data_dir(id)
    }

    /// A path for a file of the test, beside the data directories.
    pub fn temp_path(&self, name: &str) -> String {
        self.harness.directory.join(name).display().to_string()
    }

    /// What all processes of a replica have logged so far.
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
            eprintln!("--- the end of the log of replica {id}\n{end}");
        }
    }
}
