//! Settings of a replica, checked once. Flags take precedence, then environment variables, the
//! file, and defaults.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use trimtab_tls::credentials::GRACE_MAX;
use trimtab_tls::roles::parse_identity;
use trimtab_tls::{Credentials, Identity, RoleMapping};

use crate::auth::tls_settings::TlsSettings;
use crate::config::addresses::{advertised, joined, parse_peers};
use crate::config::error::{ConfigError, invalid};
use crate::lease::LeaseSettings;
use crate::raft::membership::VOTERS_MAX;

pub mod addresses;
pub mod error;

/// Default listen address.
pub const DEFAULT_LISTEN: &str = "127.0.0.1:7070";
/// Maximum number of replicas in a cluster. More voters make writes slower.
pub const REPLICAS_MAX: usize = VOTERS_MAX;

const DEFAULT_SNAPSHOT_EVERY: u64 = 10_000;
/// Valid values of `--memory-limit`. A larger number is probably in bytes.
const MEMORY_MIB: RangeInclusive<usize> = 64..=1 << 20;
/// Maximum delay of removals. A network failure is repaired well within it, and dead instances
/// should not stay longer.
const HOLD_MAX: Duration = Duration::from_secs(3_600);

const NEEDS_TLS: &str = "other machines can reach this address. Make certificates with `trimtab cert cluster HOST...`, \
    then add --tls. If you trust all machines on the network, add --insecure instead";

const DEFAULT_TICK: Duration = Duration::from_millis(50);

/// The cluster to create or join when the data directory is empty.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum InitialCluster {
    /// Create a cluster with these members, this replica included.
    New(BTreeMap<u64, String>),
    /// Join the cluster at these addresses, after it has added this replica.
    Join(Vec<String>),
}

/// The flags of `trimtab serve`. Each has an environment variable, and a key of the same name in
/// the configuration file.
#[derive(Args, Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServeArgs {
    /// A TOML file with the same settings (id, listen, xds, dns, http, http_hosts, advertise,
    /// peers, join, data_dir, snapshot_every, memory_limit, mass_expiry_hold, mass_expiry_share,
    /// mass_expiry_min, tls, role_mapping, expired_grace, revoked, audit, allow_anonymous,
    /// allow_plain_text, insecure)
    #[arg(long, env = "TRIMTAB_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// This replica's number in the cluster, from 1 [default: 1]
    #[arg(long, env = "TRIMTAB_ID", value_name = "N")]
    pub id: Option<u64>,
    /// The address to listen on [default: --advertise, else 127.0.0.1:7070]
    #[arg(long, env = "TRIMTAB_LISTEN", value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Serve xDS on this address, for gRPC's own xDS clients and Envoy [default: off]
    #[arg(long, env = "TRIMTAB_XDS", value_name = "IP:PORT")]
    pub xds: Option<SocketAddr>,
    /// Serve DNS on this address over UDP and TCP; services have names such as catalog.trimtab
    /// [default: off]
    #[arg(long, env = "TRIMTAB_DNS", value_name = "IP:PORT")]
    pub dns: Option<SocketAddr>,
    /// Serve the console, the HTTP API, /metrics, /livez and /readyz on this address [default: off]
    #[arg(long, env = "TRIMTAB_HTTP", value_name = "IP:PORT")]
    pub http: Option<SocketAddr>,
    /// Host names that clients use for --http. IP addresses, localhost and the host of --advertise
    /// are always accepted
    #[arg(
        long,
        env = "TRIMTAB_HTTP_HOSTS",
        value_name = "HOST,...",
        value_delimiter = ','
    )]
    pub http_hosts: Option<Vec<String>>,
    /// The address at which other replicas and clients reach this replica [default: its entry in
    /// --peers, else --listen]
    #[arg(long, env = "TRIMTAB_ADVERTISE", value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// All replicas of the cluster, including this one: 1=host:port,2=host:port,3=host:port
    #[arg(
        long,
        env = "TRIMTAB_PEERS",
        value_name = "ID=HOST:PORT,...",
        value_delimiter = ','
    )]
    pub peers: Option<Vec<String>>,
    /// Replicas of a running cluster to join. With an empty data directory, this replica waits
    /// until `trimtab cluster add` adds it
    #[arg(
        long,
        env = "TRIMTAB_JOIN",
        value_name = "HOST:PORT,...",
        value_delimiter = ','
    )]
    pub join: Option<Vec<String>>,
    /// The directory of the log and snapshots [default: trimtab-ID.data in this directory]
    #[arg(long, env = "TRIMTAB_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Take a snapshot and shorten the log after this many entries [default: 10000]
    #[arg(long, env = "TRIMTAB_SNAPSHOT_EVERY", value_name = "ENTRIES")]
    pub snapshot_every: Option<u64>,
    /// The memory that this replica may use. Near it, the replica refuses new callers [default on
    /// Linux: the limit of its container, else the memory of the machine]
    #[arg(long, env = "TRIMTAB_MEMORY_LIMIT", value_name = "MIB")]
    pub memory_limit: Option<usize>,
    /// How long to delay the removal of instances when many stop their keepalives at once; 0s: no
    /// delay [default: 60s]
    #[arg(long, env = "TRIMTAB_MASS_EXPIRY_HOLD", value_name = "DURATION")]
    pub mass_expiry_hold: Option<String>,
    /// Delay removals when more than this percentage of a service's instances stop their
    /// keepalives. Also applies to those in one zone, or connected to one replica [default: 50]
    #[arg(long, env = "TRIMTAB_MASS_EXPIRY_SHARE", value_name = "PERCENT")]
    pub mass_expiry_share: Option<u32>,
    /// Never delay the removal of fewer instances than this [default: 3]
    #[arg(long, env = "TRIMTAB_MASS_EXPIRY_MIN", value_name = "INSTANCES")]
    pub mass_expiry_min: Option<u32>,
    /// The directory with `tls.crt`, `tls.key` and `ca.crt` of this replica. The flag is one of all
    /// commands.
    #[arg(skip)]
    pub tls: Option<PathBuf>,
    /// Give a role to certificates that `trimtab cert` did not issue, for example
    /// 'service/{name}=spiffe://corp/ns/shop/sa/{name}'. Repeat it for each mapping
    #[arg(
        long,
        env = "TRIMTAB_ROLE_MAPPING",
        value_name = "ROLE=PATTERN",
        value_delimiter = ','
    )]
    pub role_mapping: Option<Vec<String>>,
    /// How long clients with an expired certificate may still read and keep instances registered;
    /// 0s: not at all [default: as long as the certificate was valid, at most 72h]
    #[arg(long, env = "TRIMTAB_EXPIRED_GRACE", value_name = "DURATION")]
    pub expired_grace: Option<String>,
    /// Refuse this identity, such as operator/eve, in addition to those of `trimtab auth revoke`.
    /// For the start after a loss of data. Repeat it for each identity
    #[arg(
        long,
        env = "TRIMTAB_REVOKED",
        value_name = "IDENTITY",
        value_delimiter = ','
    )]
    pub revoked: Option<Vec<String>>,
    /// Write a JSON line to this file for each change, and for requests that a role may not send
    /// [default: off]
    #[arg(long, env = "TRIMTAB_AUDIT", value_name = "FILE")]
    pub audit: Option<PathBuf>,
    /// Send the changes of rollouts and of critical alarms to the URL in this file. Set it on all
    /// replicas [default: off]
    #[arg(long, env = "TRIMTAB_WEBHOOK_URL_FILE", value_name = "FILE")]
    pub webhook_url_file: Option<PathBuf>,
    /// Sign these requests with the key in this file, as Standard Webhooks specifies
    #[arg(long, env = "TRIMTAB_WEBHOOK_KEY_FILE", value_name = "FILE")]
    pub webhook_key_file: Option<PathBuf>,
    /// Let clients without a certificate read everything over --xds, --http and --dns
    #[arg(long, env = "TRIMTAB_ALLOW_ANONYMOUS")]
    pub allow_anonymous: bool,
    /// Also accept connections without TLS, while a cluster moves to TLS. These clients can do
    /// everything
    #[arg(long, env = "TRIMTAB_ALLOW_PLAIN_TEXT")]
    pub allow_plain_text: bool,
    /// Allow addresses that other machines can reach, without TLS. Their processes can then do
    /// everything
    #[arg(long, env = "TRIMTAB_INSECURE")]
    pub insecure: bool,
}

/// Listen addresses of other protocols. `None`: not served.
#[derive(Clone, Copy, Debug, Default)]
pub struct Listeners {
    pub xds: Option<SocketAddr>,
    pub dns: Option<SocketAddr>,
    pub http: Option<SocketAddr>,
}

/// Valid settings of a replica.
#[derive(Clone, Debug)]
pub struct Config {
    pub id: u64,
    pub listen: SocketAddr,
    pub listeners: Listeners,
    /// Further names that the HTTP port accepts in the header `Host`.
    pub http_hosts: Vec<String>,
    /// Founders of the cluster and their addresses, this replica included. After the cluster was
    /// created, the log defines the members, and this map only gives their current addresses.
    pub members: BTreeMap<u64, String>,
    /// Replicas of the cluster to join. Empty: create a cluster.
    pub join: Vec<String>,
    /// The directory that holds the log and snapshots.
    pub data_dir: PathBuf,
    /// Entries applied between two snapshots.
    pub snapshot_every: u64,
    /// In bytes. `None`: the limit of the container or machine.
    pub memory_limit: Option<usize>,
    pub leases: LeaseSettings,
    /// `None`: connections have no TLS, and every client may do everything.
    pub tls: Option<Arc<TlsSettings>>,
    /// The audit file.
    pub audit: Option<PathBuf>,
    pub webhook_url_file: Option<PathBuf>,
    pub webhook_key_file: Option<PathBuf>,
    /// Counts the log lines that the process has dropped, for the metrics.
    pub dropped_log_lines: Arc<AtomicU64>,
    /// Tick of the Raft clock. An election starts after 10 to 20 ticks without a leader.
    pub tick_interval: Duration,
}

impl ServeArgs {
    /// Merges flags and environment variables with the file named by `--config`, and checks the
    /// result.
    pub fn resolve(self) -> Result<Config, ConfigError> {
        match &self.config {
            Some(path) => {
                let file = read_file(path)?;
                self.or(file).check()
            }
            None => self.check(),
        }
    }

    /// Flags take precedence over the file.
    fn or(self, file: ServeArgs) -> ServeArgs {
        ServeArgs {
            config: None,
            id: self.id.or(file.id),
            listen: self.listen.or(file.listen),
            xds: self.xds.or(file.xds),
            dns: self.dns.or(file.dns),
            http: self.http.or(file.http),
            http_hosts: self.http_hosts.or(file.http_hosts),
            advertise: self.advertise.or(file.advertise),
            peers: self.peers.or(file.peers),
            join: self.join.or(file.join),
            data_dir: self.data_dir.or(file.data_dir),
            snapshot_every: self.snapshot_every.or(file.snapshot_every),
            memory_limit: self.memory_limit.or(file.memory_limit),
            mass_expiry_hold: self.mass_expiry_hold.or(file.mass_expiry_hold),
            mass_expiry_share: self.mass_expiry_share.or(file.mass_expiry_share),
            mass_expiry_min: self.mass_expiry_min.or(file.mass_expiry_min),
            tls: self.tls.or(file.tls),
            role_mapping: self.role_mapping.or(file.role_mapping),
            expired_grace: self.expired_grace.or(file.expired_grace),
            revoked: self.revoked.or(file.revoked),
            audit: self.audit.or(file.audit),
            webhook_url_file: self.webhook_url_file.or(file.webhook_url_file),
            webhook_key_file: self.webhook_key_file.or(file.webhook_key_file),
            allow_anonymous: self.allow_anonymous || file.allow_anonymous,
            allow_plain_text: self.allow_plain_text || file.allow_plain_text,
            insecure: self.insecure || file.insecure,
        }
    }

    fn check(self) -> Result<Config, ConfigError> {
        let leases = self.lease_settings()?;
        let tls = self.tls_settings()?.map(Arc::new);
        let id = self.id.unwrap_or(1);
        if id == 0 {
            return Err(invalid("--id", "0", "replicas are numbered from 1"));
        }
        let peers = parse_peers(self.peers.as_deref().unwrap_or_default())?;
        let advertise = advertised(id, self.advertise.clone(), &peers)?;
        let listen = match (self.listen, &advertise) {
            (Some(listen), _) => listen,
            (None, Some(advertised)) => advertised.parse().map_err(|_| {
                invalid(
                    "--advertise",
                    advertised.clone(),
                    "not an IP address with a port; set --listen too",
                )
            })?,
            (None, None) => SocketAddr::from(([127, 0, 0, 1], 7070)),
        };
        let listeners = self.check_listeners(listen)?;
        let advertise = match advertise {
            Some(advertise) => advertise,
            None if listen.ip().is_unspecified() => {
                return Err(invalid(
                    "--listen",
                    listen.to_string(),
                    "others cannot connect to this address; set --advertise to one that they can \
                     reach",
                ));
            }
            None => listen.to_string(),
        };
        let join = joined(self.join, &peers)?;
        let mut members = peers;
        members.insert(id, advertise);
        if members.len() > REPLICAS_MAX {
            return Err(invalid(
                "--peers",
                format!("{} replicas", members.len()),
                format!("at most {REPLICAS_MAX}"),
            ));
        }
        let snapshot_every = self.snapshot_every.unwrap_or(DEFAULT_SNAPSHOT_EVERY);
        if snapshot_every == 0 {
            return Err(invalid("--snapshot-every", "0", "at least 1 entry"));
        }
        if let Some(mib) = self.memory_limit.filter(|mib| !MEMORY_MIB.contains(mib)) {
            let rule = "must be 64 to 1048576; the unit is MiB";
            return Err(invalid("--memory-limit", mib.to_string(), rule));
        }
        let http_hosts = self.http_hosts.unwrap_or_default();
        let is_of_name = |letter: char| letter.is_ascii_alphanumeric() || "-._".contains(letter);
        if let Some(host) = http_hosts.iter().find(|host| !host.chars().all(is_of_name)) {
            let rule = "must be a host name, without scheme, port or wildcard";
            return Err(invalid("--http-hosts", host.clone(), rule));
        }
        let default_dir = || PathBuf::from(format!("trimtab-{id}.data"));
        Ok(Config {
            id,
            listen,
            listeners,
            http_hosts,
            members,
            join,
            data_dir: self.data_dir.unwrap_or_else(default_dir),
            snapshot_every,
            memory_limit: self.memory_limit.map(|mib| mib.saturating_mul(1 << 20)),
            leases,
            tls,
            audit: self.audit,
            webhook_url_file: self.webhook_url_file,
            webhook_key_file: self.webhook_key_file,
            dropped_log_lines: Arc::default(),
            tick_interval: DEFAULT_TICK,
        })
    }

    /// Checks that the listen addresses differ, and that only `--insecure` opens them to other
    /// hosts.
    fn check_listeners(&self, listen: SocketAddr) -> Result<Listeners, ConfigError> {
        let named = [
            ("--listen", Some(listen)),
            ("--xds", self.xds),
            ("--dns", self.dns),
            ("--http", self.http),
        ];
        let mut taken: Vec<(&str, SocketAddr)> = Vec::new();
        for (setting, address) in named {
            let Some(address) = address else { continue };
            // DNS has no TLS. It only reads.
            let is_protected = self.tls.is_some() && (setting != "--dns" || self.allow_anonymous);
            if !address.ip().is_loopback() && !self.insecure && !is_protected {
                return Err(match setting {
                    "--dns" if self.tls.is_some() => invalid(
                        setting,
                        address.to_string(),
                        "other machines can reach this address, and DNS has no TLS; to let all of them read, add --allow-anonymous",
                    ),
                    _ => invalid(setting, address.to_string(), NEEDS_TLS),
                });
            }
            let same = |(_, other): &&(_, SocketAddr)| *other == address && address.port() != 0;
            if let Some((other, _)) = taken.iter().find(same) {
                let rule = format!("{other} has this address already; use another port");
                return Err(invalid(setting, address.to_string(), rule));
            }
            taken.push((setting, address));
        }
        Ok(Listeners {
            xds: self.xds,
            dns: self.dns,
            http: self.http,
        })
    }

    fn tls_settings(&self) -> Result<Option<TlsSettings>, ConfigError> {
        let Some(directory) = &self.tls else {
            let needs_tls = [
                ("--role-mapping", self.role_mapping.is_some()),
                ("--expired-grace", self.expired_grace.is_some()),
                ("--revoked", self.revoked.is_some()),
                ("--allow-anonymous", self.allow_anonymous),
                ("--allow-plain-text", self.allow_plain_text),
            ];
            return match needs_tls.into_iter().find(|(_, is_set)| *is_set) {
                Some((setting, _)) => Err(invalid(setting, "set", "it needs --tls")),
                None => Ok(None),
            };
        };
        if self.insecure {
            let rule =
                "with --tls it has no effect; to accept both for a while, use --allow-plain-text";
            return Err(invalid("--insecure", "true", rule));
        }
        let max_grace = match &self.expired_grace {
            None => GRACE_MAX,
            Some(text) => parse_duration("--expired-grace", text, GRACE_MAX)?,
        };
        let shown = directory.display().to_string();
        let loaded = Credentials::load(directory, max_grace).and_then(|credentials| {
            credentials
                .current_for_server()
                .check_server_auth(directory)?;
            Ok(credentials)
        });
        let credentials = loaded.map_err(|error| {
            let command = if directory.exists() {
                format!(
                    "cert issue replica/{} --host HOST --out {shown}",
                    self.id.unwrap_or(1)
                )
            } else {
                "cert cluster HOST...".to_owned()
            };
            let rule = format!("{error}. To make the files: trimtab {command}");
            invalid("--tls", shown, rule)
        })?;
        let mappings = self.role_mapping.as_deref().unwrap_or_default();
        let roles = RoleMapping::new(credentials.current().identity(), mappings)
            .map_err(|error| invalid("--role-mapping", mappings.join(","), error.to_string()))?;
        let revoked = self.revoked.iter().flatten();
        let revoked = revoked.map(|text| {
            parse_identity(text)
                .map_err(|error| invalid("--revoked", text.clone(), error.to_string()))
        });
        let revoked: HashSet<Identity> = revoked.collect::<Result<_, _>>()?;
        let own = credentials.current().identity().clone();
        if revoked.contains(&own) {
            let rule = "it is the identity of this replica, so clients would refuse it; use an --id and a certificate that were never used";
            return Err(invalid("--revoked", own.to_string(), rule));
        }
        Ok(Some(TlsSettings {
            revoked,
            credentials,
            roles,
            max_grace,
            allow_plain_text: self.allow_plain_text,
            allow_anonymous: self.allow_anonymous,
        }))
    }

    fn lease_settings(&self) -> Result<LeaseSettings, ConfigError> {
        let default = LeaseSettings::default();
        let hold = self.mass_expiry_hold.as_deref();
        let hold = hold.map(|text| parse_duration("--mass-expiry-hold", text, HOLD_MAX));
        let settings = LeaseSettings {
            mass_expiry_hold: hold.transpose()?.unwrap_or(default.mass_expiry_hold),
            mass_expiry_share: self.mass_expiry_share.unwrap_or(default.mass_expiry_share),
            mass_expiry_min: self.mass_expiry_min.unwrap_or(default.mass_expiry_min),
            ..default
        };
        if !(1..=99).contains(&settings.mass_expiry_share) {
            let share = settings.mass_expiry_share.to_string();
            let rule = "must be 1 to 99; to delay no removal, use --mass-expiry-hold 0s";
            return Err(invalid("--mass-expiry-share", share, rule));
        }
        if settings.mass_expiry_min == 0 {
            return Err(invalid("--mass-expiry-min", "0", "at least 1 instance"));
        }
        Ok(settings)
    }
}

fn parse_duration(
    setting: &'static str,
    text: &str,
    max: Duration,
) -> Result<Duration, ConfigError> {
    let duration = humantime::parse_duration(text).map_err(|error| {
        let rule = format!("{error}; a duration looks like 60s or 2m30s");
        invalid(setting, text, rule)
    })?;
    if duration > max {
        let rule = format!("at most {}", humantime::format_duration(max));
        return Err(invalid(setting, text, rule));
    }
    Ok(duration)
}

impl Config {
    /// Settings of a single replica, as `trimtab serve` uses without arguments.
    pub fn single(listen: SocketAddr, data_dir: PathBuf) -> Config {
        Config {
            id: 1,
            listen,
            listeners: Listeners::default(),
            http_hosts: Vec::new(),
            members: BTreeMap::from([(1, listen.to_string())]),
            join: Vec::new(),
            data_dir,
            snapshot_every: DEFAULT_SNAPSHOT_EVERY,
            memory_limit: None,
            leases: LeaseSettings::default(),
            tls: None,
            audit: None,
            webhook_url_file: None,
            webhook_key_file: None,
            dropped_log_lines: Arc::default(),
            tick_interval: DEFAULT_TICK,
        }
    }

    /// The cluster to create or join when the data directory is empty.
    pub fn initial_cluster(&self) -> InitialCluster {
        if self.join.is_empty() {
            InitialCluster::New(self.members.clone())
        } else {
            InitialCluster::Join(self.join.clone())
        }
    }

    /// The address that others use to reach this replica.
    pub fn advertise(&self) -> &str {
        self.members.get(&self.id).map_or("", String::as_str)
    }
}

fn read_file(path: &std::path::Path) -> Result<ServeArgs, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    toml::from_str(&text).map_err(|source| ConfigError::Parse {
        path: path.to_owned(),
        source: Box::new(source),
    })
}

#[cfg(test)]
mod tests;
