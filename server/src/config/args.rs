//! The unvalidated `trimtab serve` flags.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use serde::Deserialize;

use crate::adapters::eureka::settings::ServicePattern;
use crate::auth::tls_settings::AnonymousPort;
use crate::monitor::webhook::http_request::BodyFormat;

/// Flags for `trimtab serve`. Each can also be set through an environment variable or the
/// configuration file.
#[derive(Args, Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServeArgs {
    /// TOML configuration file. Keys are flag names with underscores, such as data_dir
    #[arg(long, env = "TRIMTAB_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// This replica's ID within the cluster, starting at 1 [default: 1]
    #[arg(long, env = "TRIMTAB_ID", value_name = "N")]
    pub id: Option<u64>,
    /// Address to listen on [default: --advertise if set, or 127.0.0.1:7070]
    #[arg(long, env = "TRIMTAB_LISTEN", value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Serve xDS on this address, for proxyless gRPC clients and Envoy [default: off]
    #[arg(
        long,
        env = "TRIMTAB_XDS",
        value_name = "IP:PORT",
        help_heading = "Protocols"
    )]
    pub xds: Option<SocketAddr>,
    /// Serve DNS on this address over UDP and TCP, with names such as catalog.trimtab [default:
    /// off]
    #[arg(
        long,
        env = "TRIMTAB_DNS",
        value_name = "IP:PORT",
        help_heading = "Protocols"
    )]
    pub dns: Option<SocketAddr>,
    /// Serve Eureka's REST API on this address, for Spring Cloud applications [default: off]
    #[arg(
        long,
        env = "TRIMTAB_EUREKA",
        value_name = "IP:PORT",
        help_heading = "Protocols"
    )]
    pub eureka: Option<SocketAddr>,

    /// Allow plaintext Eureka clients to read and register these services. Each name can contain
    /// one * wildcard
    #[arg(
        long,
        env = "TRIMTAB_EUREKA_PLAINTEXT",
        value_name = "SERVICE,...",
        value_delimiter = ',',
        help_heading = "Protocols"
    )]
    pub eureka_plaintext: Option<Vec<ServicePattern>>,

    /// Expose these services to Eureka clients even though they don't register through Eureka
    #[arg(
        long,
        env = "TRIMTAB_EUREKA_EXPORT",
        value_name = "SERVICE,...",
        value_delimiter = ',',
        help_heading = "Protocols"
    )]
    pub eureka_export: Option<Vec<ServicePattern>>,

    /// Forward Eureka registrations to the existing Eureka server at this URL
    #[arg(
        long,
        env = "TRIMTAB_EUREKA_BRIDGE",
        value_name = "URL",
        help_heading = "Protocols"
    )]
    pub eureka_bridge: Option<String>,

    /// File containing USER:PASSWORD for the --eureka-bridge server
    #[arg(
        long,
        env = "TRIMTAB_EUREKA_BRIDGE_CREDENTIALS_FILE",
        value_name = "FILE",
        help_heading = "Protocols"
    )]
    pub eureka_bridge_credentials_file: Option<PathBuf>,

    /// Include these services' instances from the --eureka-bridge server
    #[arg(
        long,
        env = "TRIMTAB_EUREKA_IMPORT",
        value_name = "SERVICE,...",
        value_delimiter = ',',
        help_heading = "Protocols"
    )]
    pub eureka_import: Option<Vec<ServicePattern>>,

    /// Serve the console, the HTTP API, /metrics, /livez and /readyz on this address [default: off]
    #[arg(
        long,
        env = "TRIMTAB_HTTP",
        value_name = "IP:PORT",
        help_heading = "Console"
    )]
    pub http: Option<SocketAddr>,
    /// Additional hostnames to accept on --http and --eureka. IP addresses, localhost and the
    /// --advertise host are always accepted
    #[arg(
        long,
        env = "TRIMTAB_HTTP_HOSTS",
        value_name = "HOST,...",
        value_delimiter = ',',
        help_heading = "Console"
    )]
    pub http_hosts: Option<Vec<String>>,
    /// Name shown in the console and webhook notifications, such as production-eu
    #[arg(
        long,
        env = "TRIMTAB_CLUSTER_NAME",
        value_name = "NAME",
        help_heading = "Console"
    )]
    pub cluster_name: Option<String>,
    /// Add a link to the console, such as `Logs=https://logs.corp/?q={service}`. Links that use
    /// {group}, {instance} or {host} appear on each instance. Can be repeated
    #[arg(
        long,
        env = "TRIMTAB_CONSOLE_LINK",
        value_name = "TITLE=URL",
        value_delimiter = '\n',
        help_heading = "Console"
    )]
    pub console_link: Option<Vec<String>>,
    /// Address that peers and clients use to reach this replica [default: its --peers entry, or
    /// --listen]
    #[arg(long, env = "TRIMTAB_ADVERTISE", value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// All replicas in the cluster, including this one: 1=host:port,2=host:port,3=host:port
    #[arg(
        long,
        env = "TRIMTAB_PEERS",
        value_name = "ID=HOST:PORT,...",
        value_delimiter = ','
    )]
    pub peers: Option<Vec<String>>,
    /// Join the running cluster at these addresses. If its data directory is empty, this replica
    /// waits to be added with `trimtab cluster add`
    #[arg(
        long,
        env = "TRIMTAB_JOIN",
        value_name = "HOST:PORT,...",
        value_delimiter = ','
    )]
    pub join: Option<Vec<String>>,
    /// Directory for the Raft log and snapshots [default: ./trimtab-ID.data]
    #[arg(long, env = "TRIMTAB_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Take a snapshot and compact the log after this many entries [default: 10000]
    #[arg(
        long,
        env = "TRIMTAB_SNAPSHOT_COUNT",
        value_name = "ENTRIES",
        hide = true
    )]
    pub snapshot_count: Option<u64>,
    /// How long to wait for an unresponsive leader before electing a new one, from 500ms to 10s.
    /// Increase it on all replicas if their machines or disks often stall [default: 500ms]
    #[arg(
        long,
        env = "TRIMTAB_ELECTION_TIMEOUT",
        value_name = "DURATION",
        help_heading = "Tuning"
    )]
    pub election_timeout: Option<String>,
    /// Memory limit in MiB. The replica rejects new callers as it approaches the limit [default on
    /// Linux: the container's limit, or the machine's memory]
    #[arg(
        long,
        env = "TRIMTAB_MEMORY_LIMIT",
        value_name = "MIB",
        help_heading = "Tuning"
    )]
    pub memory_limit: Option<usize>,
    /// How long to delay removals when many instances stop sending keepalives at the same time. Use
    /// 0s to disable [default: 60s]
    #[arg(
        long,
        env = "TRIMTAB_MASS_EXPIRY_HOLD",
        value_name = "DURATION",
        help_heading = "Tuning"
    )]
    pub mass_expiry_hold: Option<String>,
    /// Directory containing this replica's `tls.crt`, `tls.key` and `ca.crt`. Set from the global
    /// `--tls` flag.
    #[arg(skip)]
    pub tls: Option<PathBuf>,
    /// Assign a role to externally issued certificates, as in
    /// 'service/{name}=spiffe://corp/ns/shop/sa/{name}', or to users behind a proxy, as in
    /// 'deployer/cart=group:shop'. Can be repeated
    #[arg(
        long,
        env = "TRIMTAB_ROLE_MAPPING",
        value_name = "ROLE=PATTERN",
        value_delimiter = ',',
        help_heading = "Security"
    )]
    pub role_mapping: Option<Vec<String>>,
    /// How long clients can still read and renew leases after their certificate expires. Use 0s to
    /// disable [default: the certificate's lifetime, up to 72h]
    #[arg(
        long,
        env = "TRIMTAB_EXPIRED_CERT_GRACE",
        value_name = "DURATION",
        help_heading = "Security"
    )]
    pub expired_cert_grace: Option<String>,
    /// Reject this identity, such as operator/eve, in addition to those revoked with
    /// `trimtab auth revoke`. Useful when restarting after data loss. Can be repeated
    #[arg(
        long,
        env = "TRIMTAB_REVOKED",
        value_name = "IDENTITY",
        value_delimiter = ',',
        help_heading = "Security"
    )]
    pub revoked: Option<Vec<String>>,
    /// Allow these sources to run rollouts, switches and teardowns, for Argo Rollouts. Only applies
    /// to services whose instances all come from that source
    #[arg(
        long,
        env = "TRIMTAB_DEPLOYER_SOURCES",
        value_name = "NAME,...",
        value_delimiter = ',',
        help_heading = "Security"
    )]
    pub deployer_sources: Option<Vec<String>>,
    /// Log every change and denied request to this file as JSON lines [default: off]
    #[arg(
        long,
        env = "TRIMTAB_AUDIT_LOG",
        value_name = "FILE",
        help_heading = "Security"
    )]
    pub audit_log: Option<PathBuf>,
    /// Send rollout and critical alarm notifications to the URL in this file. Set it on every
    /// replica [default: off]
    #[arg(
        long,
        env = "TRIMTAB_WEBHOOK_URL_FILE",
        value_name = "FILE",
        help_heading = "Notifications"
    )]
    pub webhook_url_file: Option<PathBuf>,
    /// Sign webhook requests with the Standard Webhooks key in this file
    #[arg(
        long,
        env = "TRIMTAB_WEBHOOK_KEY_FILE",
        value_name = "FILE",
        help_heading = "Notifications"
    )]
    pub webhook_key_file: Option<PathBuf>,
    /// File containing the Authorization header value for webhook requests
    #[arg(
        long,
        env = "TRIMTAB_WEBHOOK_AUTHORIZATION_FILE",
        value_name = "FILE",
        help_heading = "Notifications"
    )]
    pub webhook_authorization_file: Option<PathBuf>,
    /// Webhook body format. `text` sends only the text field, for chat applications [default: full]
    #[arg(
        long,
        env = "TRIMTAB_WEBHOOK_FORMAT",
        value_name = "FORMAT",
        help_heading = "Notifications"
    )]
    pub webhook_format: Option<BodyFormat>,
    /// Prometheus server to query during rollouts [default: off]
    #[arg(
        long,
        env = "TRIMTAB_PROMETHEUS",
        value_name = "URL",
        help_heading = "Canary analysis"
    )]
    pub prometheus: Option<String>,
    /// TOML file defining the PromQL queries available to `rollout start --query`. Set it on every
    /// replica
    #[arg(
        long,
        env = "TRIMTAB_QUERIES",
        value_name = "FILE",
        help_heading = "Canary analysis"
    )]
    pub queries: Option<PathBuf>,
    /// Let clients without a certificate read from these ports
    #[arg(
        long,
        env = "TRIMTAB_ALLOW_ANONYMOUS",
        value_name = "PORT,...",
        value_delimiter = ',',
        help_heading = "Security"
    )]
    pub allow_anonymous: Option<Vec<AnonymousPort>>,
    /// Accept instances with loopback addresses, even though other machines can register. Only safe
    /// if every caller runs on the instances' machine
    #[arg(
        long,
        env = "TRIMTAB_ALLOW_LOOPBACK_INSTANCES",
        help_heading = "Security"
    )]
    pub allow_loopback_instances: bool,
    /// Also accept plaintext connections while migrating to TLS. Plaintext clients have every
    /// permission
    #[arg(long, env = "TRIMTAB_ALLOW_PLAINTEXT", help_heading = "Security")]
    pub allow_plaintext: bool,
    /// Allow listening on non-loopback addresses without TLS. Anyone who can connect has every
    /// permission
    #[arg(long, env = "TRIMTAB_INSECURE", help_heading = "Security")]
    pub insecure: bool,
}

impl ServeArgs {
    /// Fills in unset flags from the configuration file.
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
            eureka_bridge_credentials_file: self
                .eureka_bridge_credentials_file
                .or(file.eureka_bridge_credentials_file),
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
            allow_anonymous: self.allow_anonymous.or(file.allow_anonymous),
            allow_loopback_instances: self.allow_loopback_instances
                || file.allow_loopback_instances,
            allow_plaintext: self.allow_plaintext || file.allow_plaintext,
            insecure: self.insecure || file.insecure,
        }
    }
}
