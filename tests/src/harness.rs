//! The one way in which tests start a registry.
//!
//! A [`Harness`] has the addresses, directories, certificates and flags of the replicas. It starts
//! them in the test process ([`Cluster`]), or as processes of `trimtab serve` ([`Registry`]). Both
//! get the same flags. Tests in other languages use it through the program `test-registry`.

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

/// The longest timeout that a replica accepts. With the default of `trimtab serve`, a busy machine
/// causes elections. This timeout does not delay the first election, nor the one after a leader was
/// stopped or killed.
const LONG_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of a registry that a test is about to start.
#[derive(Debug)]
pub struct Harness {
    pub(crate) addresses: BTreeMap<u64, SocketAddr>,
    /// The addresses of the other protocols, by replica and by the name of their flag.
    pub(crate) ports: BTreeMap<(u64, &'static str), String>,
    /// `None`: the default of `trimtab serve`.
    election_timeout: Option<Duration>,
    flags: Vec<String>,
    /// `None`: without TLS.
    pub(crate) certificates: Option<Certificates>,
    pub(crate) directory: PathBuf,
    _temporary: Option<TempDir>,
}

impl Harness {
    /// Replicas with the ids 1 to `count`, on loopback addresses of their own. Take more than one
    /// only if the test is about something that crosses replicas.
    ///
    /// # Panics
    /// When no temporary directory can be created.
    pub fn replicas(count: u64) -> Self {
        Self::at((0..count).map(|_| unused_address()))
    }

    /// Replicas with the ids 1, 2 and so on, which reach each other at these addresses.
    ///
    /// # Panics
    /// When no temporary directory can be created.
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

    /// Uses the election timeout of production. This is for tests in which the leader hangs or is
    /// cut off. Such a test must expect an election at any time.
    pub fn default_election_timeout(mut self) -> Self {
        self.election_timeout = None;
        self
    }

    /// Sets `--election-timeout`.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.election_timeout = Some(timeout);
        self
    }

    /// Adds flags of `trimtab serve` for all replicas.
    pub fn flags(mut self, flags: &[impl AsRef<str>]) -> Self {
        let flags = flags.iter().map(|flag| flag.as_ref().to_owned());
        self.flags.extend(flags);
        self
    }

    /// Serves other protocols: `xds`, `dns`, `eureka` or `http`. [`Registry::port`] returns their
    /// addresses, which stay the same after a restart.
    pub fn ports(mut self, names: &[&'static str]) -> Self {
        for id in self.addresses.keys() {
            let port = |name: &&'static str| ((*id, *name), unused_address().to_string());
            self.ports.extend(names.iter().map(port));
        }
        self
    }

    /// Uses TLS, with the certificates of a new CA. The source `deploying` may ship releases.
    pub fn tls(self) -> Self {
        self.certificates(Certificates::default())
    }

    /// As [`Harness::tls`], with an existing CA.
    pub fn certificates(mut self, certificates: Certificates) -> Self {
        self.certificates = Some(certificates);
        self
    }

    /// Keeps data and logs in an existing directory, which stays after the test.
    pub fn directory(mut self, directory: &Path) -> Self {
        self.directory = directory.to_owned();
        self._temporary = None;
        self
    }

    /// Starts the replicas in this process, and waits until all of them serve.
    ///
    /// # Panics
    /// When a replica cannot start.
    pub async fn start(self) -> Cluster {
        Cluster::new(self.with_hosts()).await
    }

    /// Starts the replicas as processes of `binary`, and waits until all of them serve.
    ///
    /// # Panics
    /// When a replica cannot start.
    pub fn spawn(self, binary: impl AsRef<Path>) -> Registry {
        let mut registry = self.prepare(binary);
        registry.start(&registry.ids());
        registry
    }

    /// As [`Harness::spawn`], but the test starts each replica itself.
    pub fn prepare(self, binary: impl AsRef<Path>) -> Registry {
        Registry::new(self.with_hosts(), binary.as_ref())
    }

    /// Adds the hosts of the replicas to the certificates, because some clients verify them.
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

    /// The addresses of these replicas, in the format of `--endpoints`.
    pub(crate) fn endpoints_for<'a>(&self, ids: impl IntoIterator<Item = &'a u64>) -> String {
        let addresses = ids.into_iter().map(|id| self.addresses[id].to_string());
        Vec::from_iter(addresses).join(",")
    }

    /// The flags of a replica, except those that say where it and the other replicas listen.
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

/// The settings of a replica without peers, for a test that prepares the data directory itself.
///
/// # Panics
/// When `trimtab serve` would refuse them.
pub fn config_at(address: SocketAddr, data_dir: &Path) -> Config {
    config(vec![
        format!("--listen={address}"),
        format!("--data-dir={}", data_dir.display()),
        format!("--election-timeout={LONG_ELECTION_TIMEOUT:?}"),
    ])
}

/// The settings that these flags of `trimtab serve` give, without the variables of the environment.
pub(crate) fn config(arguments: Vec<String>) -> Config {
    let serve = ServeArgs::augment_args(clap::Command::new("serve").no_binary_name(true));
    // In the program, `--tls` is a flag of all commands.
    let tls = Arg::new("tls")
        .long("tls")
        .value_parser(value_parser!(PathBuf));
    let serve = serve.mut_args(|flag| flag.env(None)).arg(tls);
    let matches = serve.try_get_matches_from(arguments).expect("known flags");
    let mut flags = ServeArgs::from_arg_matches(&matches).expect("valid flags");
    flags.tls = matches.get_one("tls").cloned();
    flags.resolve().expect("valid settings")
}
