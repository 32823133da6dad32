//! The flags of `trimtab serve`, before they are checked.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use serde::Deserialize;

use crate::adapters::eureka::settings::ServicePattern;
use crate::monitor::webhook::http_request::BodyFormat;

/// The flags of `trimtab serve`. Each has an environment variable, and a key of the same name in
/// the configuration file.
#[derive(Args, Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServeArgs {
    /// A TOML file with the same settings. Its keys have _ for -, such as data_dir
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
    /// Serve Eureka's REST API on this address, for Spring Cloud applications [default: off]
    #[arg(long, env = "TRIMTAB_EUREKA", value_name = "IP:PORT")]
    pub eureka: Option<SocketAddr>,

    /// Let clients without TLS read and register these services over --eureka. A name can have one
    /// *
    #[arg(
        long,
        env = "TRIMTAB_EUREKA_PLAINTEXT",
        value_name = "SERVICE,...",
        value_delimiter = ','
    )]
    pub eureka_plaintext: Option<Vec<ServicePattern>>,

    /// List these services over --eureka, although their instances register in other ways
    #[arg(
        long,
        env = "TRIMTAB_EUREKA_EXPORT",
        value_name = "SERVICE,...",
        value_delimiter = ','
    )]
    pub eureka_export: Option<Vec<ServicePattern>>,

    /// Forward the registrations of --eureka to the old Eureka server at this URL
    #[arg(
        long,
        env = "TRIMTAB_EUREKA_BRIDGE",
        value_name = "URL",
        hide_env_values = true
    )]
    pub eureka_bridge: Option<String>,

    /// List the instances that these services have in the old Eureka server
    #[arg(
        long,
        env = "TRIMTAB_EUREKA_IMPORT",
        value_name = "SERVICE,...",
        value_delimiter = ','
    )]
    pub eureka_import: Option<Vec<ServicePattern>>,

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
    /// The name on each page of the console, such as production-eu
    #[arg(long, env = "TRIMTAB_CLUSTER_NAME", value_name = "NAME")]
    pub cluster_name: Option<String>,
    /// A link in the console, such as `Logs=https://logs.corp/?q={service}`. With {group},
    /// {instance} or {host}, each instance has it. Repeat it for each link
    #[arg(
        long,
        env = "TRIMTAB_CONSOLE_LINK",
        value_name = "TITLE=URL",
        value_delimiter = '\n'
    )]
    pub console_link: Option<Vec<String>>,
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
    #[arg(long, env = "TRIMTAB_SNAPSHOT_COUNT", value_name = "ENTRIES")]
    pub snapshot_count: Option<u64>,
    /// How long the leader may be silent before the other replicas replace it, from 500ms to 10s.
    /// Raise it on all replicas if their machines or disks often stall [default: 500ms]
    #[arg(long, env = "TRIMTAB_ELECTION_TIMEOUT", value_name = "DURATION")]
    pub election_timeout: Option<String>,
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
    #[arg(long, env = "TRIMTAB_MASS_EXPIRY_PERCENT", value_name = "PERCENT")]
    pub mass_expiry_percent: Option<u32>,
    /// Never delay the removal of fewer instances than this [default: 3]
    #[arg(long, env = "TRIMTAB_MASS_EXPIRY_MIN", value_name = "INSTANCES")]
    pub mass_expiry_min: Option<u32>,
    /// The directory with `tls.crt`, `tls.key` and `ca.crt` of this replica. The flag is one of all
    /// commands.
    #[arg(skip)]
    pub tls: Option<PathBuf>,
    /// Give a role to certificates that `trimtab cert` did not issue, for example
    /// 'service/{name}=spiffe://corp/ns/shop/sa/{name}'. Or to the users of a proxy:
    /// 'deployer/cart=group:shop'. Repeat it for each mapping
    #[arg(
        long,
        env = "TRIMTAB_ROLE_MAPPING",
        value_name = "ROLE=PATTERN",
        value_delimiter = ','
    )]
    pub role_mapping: Option<Vec<String>>,
    /// How long clients with an expired certificate may still read and keep instances registered;
    /// 0s: not at all [default: as long as the certificate was valid, at most 72h]
    #[arg(long, env = "TRIMTAB_EXPIRED_CERT_GRACE", value_name = "DURATION")]
    pub expired_cert_grace: Option<String>,
    /// Refuse this identity, such as operator/eve, in addition to those of `trimtab auth revoke`.
    /// For the start after a loss of data. Repeat it for each identity
    #[arg(
        long,
        env = "TRIMTAB_REVOKED",
        value_name = "IDENTITY",
        value_delimiter = ','
    )]
    pub revoked: Option<Vec<String>>,
    /// Let these sources run rollouts, switches and teardowns, for Argo Rollouts. Only of services
    /// whose instances are all theirs
    #[arg(
        long,
        env = "TRIMTAB_DEPLOYER_SOURCES",
        value_name = "NAME,...",
        value_delimiter = ','
    )]
    pub deployer_sources: Option<Vec<String>>,
    /// Write a JSON line to this file for each change, and for requests that a role may not send
    /// [default: off]
    #[arg(long, env = "TRIMTAB_AUDIT_LOG", value_name = "FILE")]
    pub audit_log: Option<PathBuf>,
    /// Send the changes of rollouts and of critical alarms to the URL in this file. Set it on all
    /// replicas [default: off]
    #[arg(long, env = "TRIMTAB_WEBHOOK_URL_FILE", value_name = "FILE")]
    pub webhook_url_file: Option<PathBuf>,
    /// Sign these requests with the key in this file, as Standard Webhooks specifies
    #[arg(long, env = "TRIMTAB_WEBHOOK_KEY_FILE", value_name = "FILE")]
    pub webhook_key_file: Option<PathBuf>,
    /// Send the line in this file as the header Authorization of these requests
    #[arg(long, env = "TRIMTAB_WEBHOOK_AUTHORIZATION_FILE", value_name = "FILE")]
    pub webhook_authorization_file: Option<PathBuf>,
    /// With `text`, the body has only that field, for chat programs [default: full]
    #[arg(long, env = "TRIMTAB_WEBHOOK_FORMAT", value_name = "FORMAT")]
    pub webhook_format: Option<BodyFormat>,
    /// The Prometheus server that answers the queries of rollouts [default: off]
    #[arg(long, env = "TRIMTAB_PROMETHEUS", value_name = "URL")]
    pub prometheus: Option<String>,
    /// A TOML file with the PromQL queries that `rollout start --query` can name. Set it on all
    /// replicas
    #[arg(long, env = "TRIMTAB_QUERIES", value_name = "FILE")]
    pub queries: Option<PathBuf>,
    /// Let clients without a certificate read everything over --xds, --http and --dns
    #[arg(long, env = "TRIMTAB_ALLOW_ANONYMOUS")]
    pub allow_anonymous: bool,
    /// Also accept connections without TLS, while a cluster moves to TLS. These clients can do
    /// everything
    #[arg(long, env = "TRIMTAB_ALLOW_PLAINTEXT")]
    pub allow_plaintext: bool,
    /// Allow addresses that other machines can reach, without TLS. Their processes can then do
    /// everything
    #[arg(long, env = "TRIMTAB_INSECURE")]
    pub insecure: bool,
}

impl ServeArgs {
    /// Flags take precedence over the file.
    pub(super) fn or(self, file: ServeArgs) -> ServeArgs {
        ServeArgs {
            config: None,
            id: self.id.or(file.id),
            listen: self.listen.or(file.listen),
            xds: self.xds.or(file.xds),
            dns: self.dns.or(file.dns),
            eureka: self.eureka.or(file.eureka),
            eureka_plaintext: self.eureka_plaintext.or(file.eureka_plaintext),
            eureka_export: self.eureka_export.or(file.eureka_export),
            eureka_bridge: self.eureka_bridge.or(file.eureka_bridge),
            eureka_import: self.eureka_import.or(file.eureka_import),
            http: self.http.or(file.http),
            cluster_name: self.cluster_name.or(file.cluster_name),
            console_link: self.console_link.or(file.console_link),
            http_hosts: self.http_hosts.or(file.http_hosts),
            advertise: self.advertise.or(file.advertise),
            peers: self.peers.or(file.peers),
            join: self.join.or(file.join),
            data_dir: self.data_dir.or(file.data_dir),
            snapshot_count: self.snapshot_count.or(file.snapshot_count),
            election_timeout: self.election_timeout.or(file.election_timeout),
            memory_limit: self.memory_limit.or(file.memory_limit),
            mass_expiry_hold: self.mass_expiry_hold.or(file.mass_expiry_hold),
            mass_expiry_percent: self.mass_expiry_percent.or(file.mass_expiry_percent),
            mass_expiry_min: self.mass_expiry_min.or(file.mass_expiry_min),
            tls: self.tls.or(file.tls),
            role_mapping: self.role_mapping.or(file.role_mapping),
            expired_cert_grace: self.expired_cert_grace.or(file.expired_cert_grace),
            revoked: self.revoked.or(file.revoked),
            deployer_sources: self.deployer_sources.or(file.deployer_sources),
            audit_log: self.audit_log.or(file.audit_log),
            webhook_url_file: self.webhook_url_file.or(file.webhook_url_file),
            webhook_key_file: self.webhook_key_file.or(file.webhook_key_file),
            webhook_authorization_file: self
                .webhook_authorization_file
                .or(file.webhook_authorization_file),
            webhook_format: self.webhook_format.or(file.webhook_format),
            prometheus: self.prometheus.or(file.prometheus),
            queries: self.queries.or(file.queries),
            allow_anonymous: self.allow_anonymous || file.allow_anonymous,
            allow_plaintext: self.allow_plaintext || file.allow_plaintext,
            insecure: self.insecure || file.insecure,
        }
    }
}
