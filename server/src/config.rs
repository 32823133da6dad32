//! Replica configuration.
//!
//! [`ServeArgs::resolve`] merges all settings and validates them once, producing a [`Config`]. In
//! order of precedence, settings come from flags, environment variables, the configuration file and
//! defaults.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use trimtab_registry::replica::ReplicaId;
use trimtab_registry::source::SourceName;
use trimtab_tls::credentials::GRACE_MAX;
use trimtab_tls::roles::parse_identity;
use trimtab_tls::{Credentials, Identity, Role, RoleMapping};

pub use self::args::ServeArgs;
use self::console::ConsoleSettings;
use self::prometheus::PrometheusSettings;
use crate::adapters::eureka::settings::{self as eureka, EurekaSettings};
use crate::auth::tls_settings::{AnonymousPort, TlsSettings};
use crate::config::addresses::{advertise_address, parse_join, parse_peers};
use crate::config::error::{ConfigError, invalid};
use crate::instances::address_policy::AddressPolicy;
use crate::instances::lease::LeaseSettings;
use crate::monitor::webhook::http_request::WebhookSettings;
use crate::net::addresses::Listeners;
use crate::raft::config::DEFAULT_ELECTION_TIMEOUT;
use crate::raft::membership::VOTERS_MAX;

pub mod addresses;
mod args;
pub mod console;
pub mod error;
pub mod prometheus;

/// Default listen address.
pub const DEFAULT_LISTEN: &str = "127.0.0.1:7070";
/// Maximum number of replicas in a cluster. More voters make writes slower.
pub const REPLICAS_MAX: usize = VOTERS_MAX;

const DEFAULT_ID: u64 = 1;
const DEFAULT_SNAPSHOT_COUNT: u64 = 10_000;
/// Valid range for `--memory-limit`. Anything larger was probably given in bytes.
const MEMORY_LIMIT_RANGE_MIB: RangeInclusive<usize> = 64..=1 << 20;
/// Maximum `--election-timeout`. After a new leader is elected, a partitioned leader can keep
/// acknowledging keepalives for an election timeout. The new leader never sees those keepalives, so
/// a timeout close to the lease TTL would let leases expire.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// Maximum `--mass-expiry-hold`. Network failures are normally fixed well within this time, and
/// dead instances shouldn't linger any longer.
const MASS_EXPIRY_HOLD_MAX: Duration = Duration::from_secs(3_600);

const NEEDS_TLS: &str = "TLS is required on an address that other machines can reach. Generate certificates with \
     `trimtab cert cluster HOST...` and pass --tls, or pass --insecure if you trust the whole \
     network";

/// The cluster to create or join when the data directory is empty.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum InitialCluster {
    /// Create a cluster with these members, including this replica.
    New(BTreeMap<ReplicaId, String>),
    /// Join the cluster at these addresses once it has added this replica.
    Join(Vec<String>),
}

/// A replica's validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub id: ReplicaId,
    pub listen: SocketAddr,
    pub listeners: Listeners,
    pub eureka: EurekaSettings,
    /// Additional `Host` header values that the HTTP and Eureka ports accept.
    pub http_hosts: Vec<String>,
    /// The cluster name and links shown in the console.
    pub console: ConsoleSettings,
    /// The initial members and their addresses, including this replica. Once the cluster exists,
    /// membership comes from the log and this map only supplies current addresses.
    pub members: BTreeMap<ReplicaId, String>,
    /// Addresses of an existing cluster to join. If empty, a new cluster is created.
    pub join: Vec<String>,
    /// The directory that holds the log and snapshots.
    pub data_dir: PathBuf,
    /// Number of entries to apply between snapshots.
    pub snapshot_count: u64,
    /// Memory limit in bytes. Defaults to the container's limit or the machine's memory.
    pub memory_limit: Option<usize>,
    pub leases: LeaseSettings,
    pub addresses: AddressPolicy,
    /// TLS settings. If unset, connections are plaintext and all clients have every permission.
    pub tls: Option<Arc<TlsSettings>>,
    /// Path to the audit log.
    pub audit_log: Option<PathBuf>,
    pub webhook: WebhookSettings,
    pub prometheus: PrometheusSettings,
    /// Number of log lines that the process has dropped, exported as a metric.
    pub dropped_log_lines: Arc<AtomicU64>,
    /// Base election timeout. A follower starts an election if it doesn't hear from the leader for
    /// a random period between this timeout and twice this timeout.
    pub election_timeout: Duration,
}

impl ServeArgs {
    /// Merges flags and environment variables with the `--config` file and validates the result.
    pub fn resolve(self) -> Result<Config, ConfigError> {
        match &self.config {
            Some(path) => {
                let file = read_file(path)?;
                self.or(file).check()
            }
            None => self.check(),
        }
    }

    fn check(self) -> Result<Config, ConfigError> {
        let leases = self.lease_settings()?;
        let election_timeout = self.election_timeout()?;
        let tls = self.tls_settings()?.map(Arc::new);

        let id = ReplicaId(self.id.unwrap_or(DEFAULT_ID));
        if id == ReplicaId::NONE {
            return Err(invalid("--id", "0", "replica IDs start at 1"));
        }

        let peers = parse_peers(self.peers.as_deref().unwrap_or_default())?;
        let advertise = advertise_address(id, self.advertise.clone(), &peers)?;
        let listen = self.listen_address(advertise.as_deref())?;
        let listeners = self.check_listeners(listen)?;

        // Without TLS, every client is trusted anyway.
        let allows_loopback = self.allow_loopback_instances
            || tls.is_none()
            || listeners.has_only_local_instances(listen);

        let advertise = advertise_or_listen(advertise, listen)?;

        let join = parse_join(self.join, &peers)?;
        let mut members = peers;
        members.insert(id, advertise);
        if members.len() > REPLICAS_MAX {
            return Err(invalid(
                "--peers",
                format!("{} replicas", members.len()),
                format!("at most {REPLICAS_MAX} are supported"),
            ));
        }

        let snapshot_count = self.snapshot_count.unwrap_or(DEFAULT_SNAPSHOT_COUNT);
        if snapshot_count == 0 {
            return Err(invalid("--snapshot-count", "0", "must be at least 1"));
        }
        let memory_limit = memory_limit_bytes(self.memory_limit)?;

        let http_hosts = self.http_hosts.unwrap_or_default();
        check_http_hosts(&http_hosts)?;

        let eureka = EurekaSettings {
            plaintext: self.eureka_plaintext.unwrap_or_default(),
            export: self.eureka_export.unwrap_or_default(),
            bridge: self
                .eureka_bridge
                .as_deref()
                .map(eureka::parse_bridge)
                .transpose()?,
            bridge_authorization: self
                .eureka_bridge_credentials_file
                .as_deref()
                .map(eureka::read_authorization)
                .transpose()?,
            import: self.eureka_import.unwrap_or_default(),
        };

        let default_dir = || PathBuf::from(format!("trimtab-{id}.data"));
        Ok(Config {
            id,
            listen,
            listeners,
            eureka: eureka.check(eureka::Prerequisites {
                has_port: self.eureka.is_some(),
                has_tls: tls.is_some(),
            })?,
            http_hosts,
            console: ConsoleSettings::new(
                self.cluster_name.clone(),
                &self.console_link.unwrap_or_default(),
            )?,
            members,
            join,
            data_dir: self.data_dir.unwrap_or_else(default_dir),
            snapshot_count,
            memory_limit,
            leases,
            addresses: AddressPolicy { allows_loopback },
            tls,
            audit_log: self.audit_log,
            webhook: WebhookSettings {
                url_file: self.webhook_url_file,
                key_file: self.webhook_key_file,
                authorization_file: self.webhook_authorization_file,
                format: self.webhook_format.unwrap_or_default(),
                cluster_name: self.cluster_name.unwrap_or_default(),
            },
            prometheus: PrometheusSettings::new(
                self.prometheus.as_deref(),
                self.queries.as_deref(),
            )?,
            dropped_log_lines: Arc::default(),
            election_timeout,
        })
    }

    /// Returns the main listen address: `--listen`, the advertised address or the default, in that
    /// order.
    fn listen_address(&self, advertise: Option<&str>) -> Result<SocketAddr, ConfigError> {
        match (self.listen, advertise) {
            (Some(listen), _) => Ok(listen),
            (None, Some(address)) => address.parse().map_err(|_| {
                let rule = "must be IP:PORT unless --listen is also set";
                invalid("--advertise", address, rule)
            }),
            (None, None) => Ok(SocketAddr::from(([127, 0, 0, 1], 7070))),
        }
    }

    /// Checks that the listen addresses are distinct, and that non-loopback addresses are only used
    /// with TLS or `--insecure`.
    fn check_listeners(&self, listen: SocketAddr) -> Result<Listeners, ConfigError> {
        let addresses = [
            ("--listen", Some(listen)),
            ("--xds", self.xds),
            ("--dns", self.dns),
            ("--eureka", self.eureka),
            ("--http", self.http),
        ];

        let mut taken: Vec<(&str, SocketAddr)> = Vec::new();
        for (setting, address) in addresses {
            let Some(address) = address else { continue };

            // DNS doesn't support TLS, but it's read-only, so `--allow-anonymous dns` is enough to
            // expose it.
            let mut anonymous_ports = self.allow_anonymous.iter().flatten();
            let is_protected = self.tls.is_some()
                && (setting != "--dns" || anonymous_ports.any(|port| *port == AnonymousPort::Dns));
            if !address.ip().is_loopback() && !self.insecure && !is_protected {
                return Err(match setting {
                    "--dns" if self.tls.is_some() => invalid(
                        setting,
                        address.to_string(),
                        "other machines can reach this address, and DNS doesn't support TLS; \
                         pass --allow-anonymous dns to allow unauthenticated lookups",
                    ),
                    _ => invalid(setting, address.to_string(), NEEDS_TLS),
                });
            }

            // Port 0 never collides, because the OS assigns each listener a free port.
            if address.port() != 0
                && let Some((other_setting, _)) = taken.iter().find(|(_, used)| *used == address)
            {
                let rule = format!("already used by {other_setting}; choose another port");
                return Err(invalid(setting, address.to_string(), rule));
            }
            taken.push((setting, address));
        }

        Ok(Listeners {
            xds: self.xds,
            dns: self.dns,
            eureka: self.eureka,
            http: self.http,
        })
    }

    fn tls_settings(&self) -> Result<Option<TlsSettings>, ConfigError> {
        let Some(directory) = &self.tls else {
            self.reject_tls_options()?;
            return Ok(None);
        };
        if self.insecure {
            let rule = "has no effect with --tls; to accept plaintext during a migration, use \
                 --allow-plaintext";
            return Err(invalid("--insecure", "true", rule));
        }

        let max_grace = match &self.expired_cert_grace {
            None => GRACE_MAX,
            Some(text) => parse_duration("--expired-cert-grace", text, GRACE_MAX)?,
        };

        let credentials = self.load_credentials(directory, max_grace)?;

        let mappings = self.role_mapping.as_deref().unwrap_or_default();
        let roles = RoleMapping::new(credentials.current().identity(), mappings)
            .map_err(|error| invalid("--role-mapping", mappings.join(","), error.to_string()))?;
        let revoked = self
            .revoked
            .iter()
            .flatten()
            .map(|text| {
                parse_identity(text)
                    .map_err(|error| invalid("--revoked", text.clone(), error.to_string()))
            })
            .collect::<Result<HashSet<Identity>, _>>()?;

        let local_identity = credentials.current().identity().clone();
        if !matches!(roles.role(&local_identity), Some(Role::Replica(_))) {
            let rule = format!(
                "the certificate belongs to {local_identity}, which is not a replica \
                 (TRIMTAB_TLS also sets this flag). To issue a replica certificate: trimtab cert \
                 issue replica/{} --host HOST --out DIR",
                self.id.unwrap_or(DEFAULT_ID)
            );
            return Err(invalid("--tls", directory.display().to_string(), rule));
        }
        if revoked.contains(&local_identity) {
            let rule = "this is the replica's own identity, so clients would reject it; use a new --id \
                 and certificate";
            return Err(invalid("--revoked", local_identity.to_string(), rule));
        }

        let sources = self.deployer_sources.iter().flatten().map(|name| {
            SourceName::parse(name)
                .map_err(|error| invalid("--deployer-sources", name.clone(), error.to_string()))
        });
        Ok(Some(TlsSettings {
            deployer_sources: sources.collect::<Result<_, _>>()?,
            revoked,
            credentials,
            roles,
            max_grace,
            allow_plaintext: self.allow_plaintext,
            allow_anonymous: self.allow_anonymous.clone().unwrap_or_default(),
        }))
    }

    /// Rejects settings that have no effect without `--tls`.
    fn reject_tls_options(&self) -> Result<(), ConfigError> {
        let needs_tls = [
            ("--role-mapping", self.role_mapping.is_some()),
            ("--expired-cert-grace", self.expired_cert_grace.is_some()),
            ("--revoked", self.revoked.is_some()),
            ("--deployer-sources", self.deployer_sources.is_some()),
            ("--allow-anonymous", self.allow_anonymous.is_some()),
            ("--allow-loopback-instances", self.allow_loopback_instances),
            ("--allow-plaintext", self.allow_plaintext),
        ];
        match needs_tls.into_iter().find(|(_, is_set)| *is_set) {
            Some((setting, _)) => Err(ConfigError::Requires {
                setting,
                needed: "--tls",
            }),
            None => Ok(()),
        }
    }

    /// Loads this replica's credentials. On failure, the error suggests a command to generate them.
    fn load_credentials(
        &self,
        directory: &Path,
        max_grace: Duration,
    ) -> Result<Credentials, ConfigError> {
        let loaded = Credentials::load(directory, max_grace).and_then(|credentials| {
            credentials
                .current_for_server()
                .check_server_auth(directory)?;
            Ok(credentials)
        });

        loaded.map_err(|error| {
            let path = directory.display().to_string();
            let command = if directory.exists() {
                format!(
                    "cert issue replica/{} --host HOST --out {path}",
                    self.id.unwrap_or(DEFAULT_ID)
                )
            } else {
                "cert cluster HOST...".to_owned()
            };
            let rule = format!("{error}. To generate the files: trimtab {command}");
            invalid("--tls", path, rule)
        })
    }

    fn election_timeout(&self) -> Result<Duration, ConfigError> {
        let Some(text) = &self.election_timeout else {
            return Ok(DEFAULT_ELECTION_TIMEOUT);
        };
        let timeout = parse_duration("--election-timeout", text, ELECTION_TIMEOUT_MAX)?;
        if timeout < DEFAULT_ELECTION_TIMEOUT {
            let rule = format!("must be at least {DEFAULT_ELECTION_TIMEOUT:?}");
            return Err(invalid("--election-timeout", text.clone(), rule));
        }
        Ok(timeout)
    }

    fn lease_settings(&self) -> Result<LeaseSettings, ConfigError> {
        let default = LeaseSettings::default();
        let mass_expiry_hold = match &self.mass_expiry_hold {
            Some(text) => parse_duration("--mass-expiry-hold", text, MASS_EXPIRY_HOLD_MAX)?,
            None => default.mass_expiry_hold,
        };
        Ok(LeaseSettings {
            mass_expiry_hold,
            ..default
        })
    }
}

/// Returns the address to advertise, which defaults to the listen address.
fn advertise_or_listen(
    advertise: Option<String>,
    listen: SocketAddr,
) -> Result<String, ConfigError> {
    match advertise {
        Some(advertise) => Ok(advertise),
        None if listen.ip().is_unspecified() => Err(invalid(
            "--listen",
            listen.to_string(),
            "clients cannot connect to a wildcard address; set --advertise to a reachable one",
        )),
        None => Ok(listen.to_string()),
    }
}

/// Validates `--memory-limit` and converts it from MiB to bytes.
fn memory_limit_bytes(mib: Option<usize>) -> Result<Option<usize>, ConfigError> {
    let Some(mib) = mib else {
        return Ok(None);
    };
    if !MEMORY_LIMIT_RANGE_MIB.contains(&mib) {
        let rule = "must be 64 to 1048576; the unit is MiB";
        return Err(invalid("--memory-limit", mib.to_string(), rule));
    }
    Ok(Some(mib.saturating_mul(1 << 20)))
}

fn check_http_hosts(hosts: &[String]) -> Result<(), ConfigError> {
    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || "-._".contains(character);
    if let Some(host) = hosts.iter().find(|host| !host.chars().all(is_allowed)) {
        let rule = "must be a hostname with no scheme, port or wildcard";
        return Err(invalid("--http-hosts", host.clone(), rule));
    }
    Ok(())
}

fn parse_duration(
    setting: &'static str,
    text: &str,
    max: Duration,
) -> Result<Duration, ConfigError> {
    let duration = humantime::parse_duration(text).map_err(|error| {
        let rule = format!("{error}; expected a duration such as 60s or 2m30s");
        invalid(setting, text, rule)
    })?;
    if duration > max {
        let rule = format!("must be at most {}", humantime::format_duration(max));
        return Err(invalid(setting, text, rule));
    }
    Ok(duration)
}

impl Config {
    /// Returns the cluster to create or join if the data directory is empty.
    pub fn initial_cluster(&self) -> InitialCluster {
        if self.join.is_empty() {
            InitialCluster::New(self.members.clone())
        } else {
            InitialCluster::Join(self.join.clone())
        }
    }

    /// Returns the address that peers and clients use to reach this replica.
    pub fn advertise(&self) -> &str {
        self.members.get(&self.id).map_or("", String::as_str)
    }
}

fn read_file(path: &Path) -> Result<ServeArgs, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    toml::from_str(&text).map_err(|error| ConfigError::parse(path, &text, &error))
}

#[cfg(test)]
mod tests;
