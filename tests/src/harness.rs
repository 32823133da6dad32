//! The common entry point for starting a registry in tests.
//!
//! A [`Harness`] holds the replicas' addresses, directories, certificates and flags. It can run the
//! same configuration in-process ([`Cluster`]) or as `trimtab serve` subprocesses ([`Registry`]).
//! Tests in other languages use it through the `test-registry` binary.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Arg, Args, FromArgMatches, value_parser};
use tempfile::TempDir;
use trimtab_server::config::{Config, ServeArgs};

use crate::address::unused_address;
use crate::certificates::Certificates;
use crate::cluster::Cluster;
use crate::registry::Registry;

/// The maximum allowed election timeout, which avoids spurious elections on a busy machine. It
/// doesn't delay the initial election, or failover after the leader is stopped or killed.
const LONG_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// A builder for test registries.
#[derive(Debug)]
pub struct Harness {
    pub(crate) addresses: BTreeMap<u64, SocketAddr>,
    /// Listen addresses for additional protocols, keyed by replica ID and flag name.
    pub(crate) ports: BTreeMap<(u64, &'static str), String>,
    /// `None` uses the production default.
    election_timeout: Option<Duration>,
    flags: Vec<String>,
    /// `None` disables TLS.
    pub(crate) certificates: Option<Certificates>,
    pub(crate) directory: PathBuf,
    _temporary: Option<TempDir>,
}

impl Harness {
    /// Configures replicas 1 to `count`, each on its own loopback address.
    ///
    /// Use a single replica unless the test covers interaction between replicas.
    ///
    /// # Panics
    ///
    /// Panics if a temporary directory can't be created.
    pub fn replicas(count: u64) -> Self {
        Self::at((0..count).map(|_| unused_address()))
    }

    /// Configures one replica per address, with IDs starting at 1.
    ///
    /// # Panics
    ///
    /// Panics if a temporary directory can't be created.
    pub fn at(addresses: impl IntoIterator<Item = SocketAddr>) -> Self {
        let temporary = TempDir::new().expect("a temporary directory");
        Self {
            addresses: (1..).zip(addresses).collect(),
            ports: BTreeMap::new(),
            election_timeout: Some(LONG_ELECTION_TIMEOUT),
            flags: Vec::new(),
            certificates: None,
            directory: temporary.path().to_owned(),
            _temporary: Some(temporary),
        }
    }

    /// Uses the production election timeout, for tests that freeze or partition the leader.
    ///
    /// These tests must tolerate an election at any time.
    pub fn default_election_timeout(mut self) -> Self {
        self.election_timeout = None;
        self
    }

    /// Sets `--election-timeout`.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.election_timeout = Some(timeout);
        self
    }

    /// Passes extra `trimtab serve` flags to every replica.
    pub fn flags(mut self, flags: &[impl AsRef<str>]) -> Self {
        let flags = flags.iter().map(|flag| flag.as_ref().to_owned());
        self.flags.extend(flags);
        self
    }

    /// Enables additional protocols: `xds`, `dns`, `eureka` or `http`.
    ///
    /// [`Registry::port`] returns their addresses, which are stable across restarts.
    pub fn ports(mut self, names: &[&'static str]) -> Self {
        for id in self.addresses.keys() {
            let port = |name: &&'static str| ((*id, *name), unused_address().to_string());
            self.ports.extend(names.iter().map(port));
        }
        self
    }

    /// Enables mTLS with a new CA, and gives deployer permissions to the source named `deploying`.
    pub fn tls(self) -> Self {
        self.certificates(Certificates::default())
    }

    /// Like [`Harness::tls`], but with an existing CA.
    pub fn certificates(mut self, certificates: Certificates) -> Self {
        self.certificates = Some(certificates);
        self
    }

    /// Stores data and logs in an existing directory, which isn't deleted after the test.
    pub fn directory(mut self, directory: &Path) -> Self {
        self.directory = directory.to_owned();
        self._temporary = None;
        self
    }

    /// Starts the replicas in-process and waits until they're ready.
    ///
    /// # Panics
    ///
    /// Panics if a replica fails to start.
    pub async fn start(self) -> Cluster {
        Cluster::new(self.with_hosts()).await
    }

    /// Starts the replicas as subprocesses and waits until they're ready.
    ///
    /// # Panics
    ///
    /// Panics if a replica fails to start.
    pub fn spawn(self, binary: impl AsRef<Path>) -> Registry {
        let mut registry = self.prepare(binary);
        registry.start(&registry.ids());
        registry
    }

    /// Like [`Harness::spawn`], but leaves it to the test to start each replica.
    pub fn prepare(self, binary: impl AsRef<Path>) -> Registry {
        Registry::new(self.with_hosts(), binary.as_ref())
    }

    /// Adds the replicas' IP addresses to the certificates, for clients that verify hostnames.
    fn with_hosts(mut self) -> Self {
        if let Some(certificates) = &mut self.certificates {
            let main = self.addresses.values().map(SocketAddr::to_string);
            let all = main.chain(self.ports.values().cloned());
            let hosts = all.filter_map(|address| Some(address.split_once(':')?.0.to_owned()));
            certificates.hosts.extend(hosts);
        }
        self
    }

    pub(crate) fn data_dir(&self, id: u64) -> PathBuf {
        self.directory.join(format!("data-{id}"))
    }

    /// Returns an `--endpoints` value listing the given replicas.
    pub(crate) fn endpoints_for<'a>(&self, ids: impl IntoIterator<Item = &'a u64>) -> String {
        let addresses = ids.into_iter().map(|id| self.addresses[id].to_string());
        Vec::from_iter(addresses).join(",")
    }

    /// Returns a replica's flags, excluding its main listen address and its peers.
    pub(crate) fn arguments(&self, id: u64) -> Vec<String> {
        let mut arguments = vec![
            format!("--id={id}"),
            format!("--data-dir={}", self.data_dir(id).display()),
        ];
        if let Some(timeout) = self.election_timeout {
            arguments.push(format!("--election-timeout={}ms", timeout.as_millis()));
        }
        let ports = self.ports.iter().filter(|((of, _), _)| *of == id);
        arguments.extend(ports.map(|((_, name), address)| format!("--{name}={address}")));
        if let Some(certificates) = &self.certificates {
            let own = certificates.dir_for(&format!("replica/{id}"));
            arguments.push(format!("--tls={}", own.display()));
            arguments.push("--deployer-sources=deploying".to_owned());
        }
        arguments.extend_from_slice(&self.flags);
        arguments
    }
}

/// Returns a single-replica configuration, for tests that set up their own data directory.
///
/// # Panics
///
/// Panics if the configuration is invalid.
pub fn config_at(address: SocketAddr, data_dir: &Path) -> Config {
    config(vec![
        format!("--listen={address}"),
        format!("--data-dir={}", data_dir.display()),
        format!("--election-timeout={LONG_ELECTION_TIMEOUT:?}"),
    ])
}

/// Parses `trimtab serve` flags into a configuration, ignoring environment variables.
pub(crate) fn config(arguments: Vec<String>) -> Config {
    let serve = ServeArgs::augment_args(clap::Command::new("serve").no_binary_name(true));
    // `--tls` is a global CLI flag, so `ServeArgs` doesn't declare it.
    let tls = Arg::new("tls")
        .long("tls")
        .value_parser(value_parser!(PathBuf));
    let serve = serve.mut_args(|flag| flag.env(None)).arg(tls);
    let matches = serve.try_get_matches_from(arguments).expect("known flags");
    let mut flags = ServeArgs::from_arg_matches(&matches).expect("valid flags");
    flags.tls = matches.get_one("tls").cloned();
    flags.resolve().expect("valid settings")
}
