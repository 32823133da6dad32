//! The registry under test: `trimtab serve` processes on loopback, with xDS and DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use trimtab_tests::address::unused_address;
use trimtab_tests::process::{command, log_file};
use trimtab_tests::proxy::{Proxy, Slowness};
use trimtab_tests::replica_processes::ReplicaProcesses;
use trimtab_tls::Role;
use trimtab_tls::issue::Authority;

/// The binary under test.
pub(crate) const TRIMTAB: &str = env!("CARGO_BIN_EXE_trimtab");

/// The replicas of one registry. Each replica also serves xDS and DNS.
pub(crate) struct Registry {
    processes: ReplicaProcesses,
    running: BTreeSet<u64>,
    xds: BTreeMap<u64, String>,
    /// A TCP load balancer for the xDS ports.
    front: Option<Proxy>,
    dns: BTreeMap<u64, String>,
    http: BTreeMap<u64, String>,
    directory: PathBuf,
    /// The directory with the certificate of the replicas. All commands use it too. Empty without
    /// TLS.
    pub(crate) tls: PathBuf,
}

impl Registry {
    /// Starts a registry with `count` replicas, and waits until each replica serves.
    pub(crate) fn start(count: usize, directory: &Path) -> Self {
        let mut registry = Registry::new(count, directory);
        registry.start_those(&registry.ids());
        if count > 1 {
            registry.set_xds_front(Slowness::default());
        }
        registry
    }

    /// Starts a registry with one replica, which uses TLS.
    pub(crate) fn start_secure(directory: &Path) -> Self {
        let mut registry = Registry::new(1, directory);
        let certificates = directory.join("certificates");
        let (host, _) = registry.xds[&1].split_once(':').expect("a port");
        let mut trimtab = command(TRIMTAB);
        trimtab.args(["cert", "cluster", host, "--out"]);
        let ended = trimtab.arg(&certificates).output().expect("trimtab starts");
        assert!(ended.status.success(), "{ended:?}");
        registry.tls = certificates.join("replica-1");
        registry.start_those(&[1]);
        registry
    }

    /// Issues a certificate for a role, and returns its directory.
    pub(crate) fn certificate(&self, role: &str) -> PathBuf {
        let directory = self.directory.join(role.replace('/', "-"));
        let ca = self.tls.with_file_name("ca");
        let mut trimtab = command(TRIMTAB);
        trimtab.args(["cert", "issue", role, "--ca"]).arg(ca);
        let ended = trimtab.arg("--out").arg(&directory).output();
        let ended = ended.expect("trimtab starts");
        assert!(ended.status.success(), "{ended:?}");
        directory
    }

    /// Issues a certificate that expires after `left`. It began a day ago, so it has a grace period
    /// of a day.
    pub(crate) fn old_certificate(&self, role: &str, left: Duration) -> PathBuf {
        let directory = self.directory.join(role.replace('/', "-"));
        let authority = Authority::read(&self.tls.with_file_name("ca")).expect("a CA");
        let role = Role::parse(role).expect("a role");
        let day = Duration::from_secs(86_400);
        let issued = authority.issue(&role, &[], SystemTime::now() - day, day + left);
        issued.expect("issued").write(&directory).expect("written");
        directory
    }

    fn new(count: usize, directory: &Path) -> Self {
        let processes = ReplicaProcesses::on_loopback(count, directory);
        let ids = processes.ids();
        let addresses = || {
            let ids = ids.iter();
            ids.map(|id| (*id, unused_address().to_string())).collect()
        };
        Registry {
            processes,
            running: BTreeSet::new(),
            xds: addresses(),
            front: None,
            dns: addresses(),
            http: addresses(),
            directory: directory.to_owned(),
            tls: PathBuf::new(),
        }
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.processes.ids()
    }

    /// Starts replicas, and waits until each replica serves. Replicas that ran before keep their
    /// data.
    pub(crate) fn start_those(&mut self, ids: &[u64]) {
        for id in ids {
            let mut trimtab = command(TRIMTAB);
            trimtab.stderr(log_file(&format!("replica-{id}"), &self.directory));
            trimtab.arg("--tls").arg(&self.tls);
            let (xds, dns, http) = (&self.xds[id], &self.dns[id], &self.http[id]);
            let flags = ["--xds", xds, "--dns", dns, "--http", http];
            self.processes.start(*id, trimtab, &flags);
            self.running.insert(*id);
        }
        for id in ids {
            // A replica prints its first line as soon as it serves.
            self.processes.process(*id).line();
        }
    }

    /// Kills a replica (SIGKILL).
    pub(crate) fn kill(&mut self, id: u64) {
        self.processes.kill(id);
        self.running.remove(&id);
    }

    /// The addresses of all replicas, in the format of `--endpoints`.
    pub(crate) fn endpoints(&self) -> String {
        self.processes.endpoints()
    }

    /// The DNS addresses of the running replicas.
    pub(crate) fn dns(&self) -> Vec<String> {
        self.running.iter().map(|id| self.dns[id].clone()).collect()
    }

    /// The address of the HTTP API of a replica.
    pub(crate) fn http(&self, id: u64) -> &str {
        &self.http[&id]
    }

    /// The xDS address of the first running replica.
    pub(crate) fn xds(&self) -> String {
        self.xds[self.running.first().expect("a running replica")].clone()
    }

    /// Starts a load balancer for [`Registry::xds_front`].
    pub(crate) fn set_xds_front(&mut self, slowness: Slowness) {
        let replicas: Vec<&str> = self.xds.values().map(String::as_str).collect();
        self.front = Some(Proxy::start_slow(&replicas, slowness));
    }

    /// One xDS address for all replicas. gRPC in Go and Java accepts no list.
    pub(crate) fn xds_front(&self) -> String {
        self.front
            .as_ref()
            .map_or_else(|| self.xds(), Proxy::address)
    }

    /// Runs a command of `trimtab`, and returns its stdout.
    ///
    /// # Panics
    /// When the command fails, with its stderr.
    pub(crate) fn print(&self, arguments: &[&str]) -> String {
        let mut trimtab = command(TRIMTAB);
        trimtab.args(arguments);
        trimtab.args(["--endpoints", &self.endpoints(), "--tls"]);
        trimtab.arg(&self.tls);
        let ended = trimtab.output().expect("trimtab starts");
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success(), "trimtab {arguments:?}: {said}");
        String::from_utf8_lossy(&ended.stdout).into_owned()
    }
}
