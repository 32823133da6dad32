//! The client of a process: calls services and registers instances.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use trimtab_client_core::caller_info::CallerInfo;
use trimtab_tls::Credentials;
use trimtab_tls::credentials::GRACE_MAX;

use crate::balancer::BalancerBuilder;
use crate::client_inner::ClientInner;
use crate::endpoint::open_connections::CONNECTIONS_MAX;
use crate::error::Error;
use crate::incoming::Incoming;
use crate::registration::RegistrationBuilder;
use crate::registry::replicas::Replicas;

/// The maximum length of a program name. Longer names are not used, because the registry limits the
/// names of processes.
const PROGRAM_NAME_BYTES_MAX: usize = 64;

/// Connects a process to the registry. Cheap to clone. Create one client for each process.
///
/// All balancers share one watch stream, and all registrations share one keepalive stream. The
/// streams end when the client, its balancers and its registrations are dropped.
///
/// The last calls are reported to the registry then, or when the runtime shuts down. That can delay
/// the end of the process by a second. [`std::process::exit`] skips this report.
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
}

/// Settings of a [`Client`]. Created by [`Client::builder`].
#[derive(Debug, Clone, Default)]
#[must_use = "call build() to get the client"]
pub struct ClientBuilder {
    name: Option<String>,
    part_of: Option<String>,
    zone: String,
    caller_id: Option<String>,
    cache_dir: Option<PathBuf>,
    tls_dir: Option<PathBuf>,
    instance_metrics: bool,
    skips_bodies: bool,
}

// === impl Client ===

impl Client {
    /// Creates a client of the registry whose replicas are at `endpoints`: `host:port`, separated
    /// by commas.
    ///
    /// Returns at once and connects in the background. The registry may be unavailable.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the message names the endpoint that cannot be read.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn new(endpoints: &str) -> Result<Self, Error> {
        Self::builder().build(endpoints)
    }

    /// Returns settings for a client: its name, its zone, a cache on disk.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Starts to watch `service`. Await the result to get a [`Balancer`](crate::Balancer). Case is
    /// ignored, as in a host name.
    pub fn service(&self, service: impl Into<String>) -> BalancerBuilder {
        let service = service.into().to_ascii_lowercase();
        BalancerBuilder::new(Arc::clone(&self.inner), service)
    }

    /// Registers an instance of `service`. Call [`start`](RegistrationBuilder::start) when the
    /// server listens.
    ///
    /// `group` is the release that the instance runs. `address` is the `host:port` that callers
    /// connect to.
    pub fn register(
        &self,
        service: impl Into<String>,
        group: impl Into<String>,
        address: impl Into<String>,
    ) -> RegistrationBuilder {
        let inner = Arc::clone(&self.inner);
        RegistrationBuilder::new(inner, service.into(), group.into(), address.into())
    }

    /// Reports that the instances of this client serve a certificate that is due for renewal, and
    /// when it ends. The registry raises an alarm until you report `None`.
    ///
    /// This is for servers that do not read their certificate files again. [`Client::incoming`]
    /// does not need it.
    pub fn report_ending_certificate(&self, ends: Option<SystemTime>) {
        let since_1970 = ends.and_then(|ends| ends.duration_since(SystemTime::UNIX_EPOCH).ok());
        let seconds = since_1970.unwrap_or_default().as_secs();
        self.inner.leases().set_served_certificate_ends(seconds);
    }

    /// Accepts calls for the server of an instance. `incoming` is its listener, such as tonic's
    /// `TcpIncoming`. Pass the result to `Server::serve_with_incoming`.
    ///
    /// If this client has a certificate ([`ClientBuilder::tls_dir`]), connections use TLS, and
    /// callers need a certificate too. Instances that are registered later are registered with
    /// [`tls`](RegistrationBuilder::tls). Without a certificate, connections have no TLS.
    ///
    /// While the replicas run with `--allow-plain-text`, callers without a certificate are accepted
    /// too.
    pub fn incoming<I>(&self, incoming: I) -> Incoming<I> {
        let allow_plain_text = Arc::clone(&self.inner.leases().allow_plain_text);
        Incoming::new(
            incoming,
            self.inner.credentials_to_serve(),
            allow_plain_text,
        )
    }

    /// The replicas of the registry.
    pub fn replicas(&self) -> &Replicas {
        self.inner.replicas()
    }

    /// The id of this process in the registry's list of callers.
    pub fn caller_id(&self) -> &str {
        self.inner.caller_id()
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("caller_id", &self.caller_id())
            .field("replicas", self.replicas())
            .finish_non_exhaustive()
    }
}

// === impl ClientBuilder ===

impl ClientBuilder {
    /// The name of this process in `trimtab status` and in lists of callers, at most 128 bytes.
    /// Default: the name of the program and its process id.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// The service and the group of this process. The console then shows which services call each
    /// other. Names that are not valid are not shown.
    ///
    /// Default: the environment variables `TRIMTAB_SERVICE` and `TRIMTAB_GROUP`, which `trimtab
    /// run` sets. Without them, the service of the certificate.
    pub fn part_of(mut self, service: &str, group: &str) -> Self {
        self.part_of = Some(format!("{service}/{group}"));
        self
    }

    /// The zone that this process runs in. A route can prefer instances of the caller's zone.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = zone.into();
        self
    }

    /// An id that is unique among all processes: 1 to 253 characters of `[A-Za-z0-9._-]`. Default:
    /// a random number.
    pub fn caller_id(mut self, id: impl Into<String>) -> Self {
        self.caller_id = Some(id.into());
        self
    }

    /// Also counts calls for each instance. Default: off, because metrics of removed instances stay
    /// in the recorder.
    pub fn instance_metrics(mut self, enabled: bool) -> Self {
        self.instance_metrics = enabled;
        self
    }

    /// Whether to read the first 8 KiB of some response bodies while a rollout compares two
    /// releases. The rollout then finds a field that is missing. Only the name of such a field is
    /// reported, and never a value. Default: on.
    pub fn read_bodies(mut self, enabled: bool) -> Self {
        self.skips_bodies = !enabled;
        self
    }

    /// Keeps the last view of each service in this directory. A process that starts while the
    /// registry is unavailable uses it. Default: no cache.
    ///
    /// The cached view is used when the registry has not answered for half a second, until it
    /// answers. A damaged file or a full disk causes a warning, not an error. Several processes may
    /// share the directory.
    ///
    /// The cache can contain an address that belongs to another process by now. Keep the directory
    /// on the machine or in the container, so that it does not outlive the network that the
    /// addresses belong to.
    pub fn cache_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.cache_dir = Some(path.into());
        self
    }

    /// Uses TLS for the registry, and for instances that serve TLS, with `tls.crt`, `tls.key` and
    /// `ca.crt` of this directory. Default: the directory that the environment variable
    /// `TRIMTAB_TLS` names. If it is not set, connections have no TLS.
    ///
    /// The files may change. New connections use the new files.
    pub fn tls_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.tls_dir = Some(path.into());
        self
    }

    /// Creates the client. See [`Client::new`].
    ///
    /// # Errors
    /// [`Error::Invalid`]: the message names the endpoint, id, name or file that is not valid.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn build(self, endpoints: &str) -> Result<Client, Error> {
        let random_id = || format!("{:016x}", rand::random::<u64>());
        let caller = CallerInfo {
            id: self.caller_id.unwrap_or_else(random_id).into(),
            secret: rand::random(),
            name: self.name.unwrap_or_else(process_name),
            part_of: self.part_of.or_else(release_from_env).unwrap_or_default(),
            zone: self.zone.into(),
            connections_max: *CONNECTIONS_MAX,
            instance_metrics: self.instance_metrics,
            reads_bodies: !self.skips_bodies,
        };
        caller.validate()?;
        // Clients with the same list start at different replicas.
        let replicas = Replicas::parse(endpoints)?.starting_at(rand::random_range(0..usize::MAX));
        let credentials = match self.tls_dir {
            Some(directory) => Credentials::load(&directory, GRACE_MAX).map(Some),
            None => Credentials::from_env(),
        };
        let credentials = credentials.map_err(|error| Error::Invalid(error.to_string().into()))?;
        let replicas = match &credentials {
            Some(credentials) => replicas.with_tls(credentials),
            None => replicas,
        };
        Ok(Client {
            inner: Arc::new(ClientInner::start(
                replicas,
                caller,
                credentials,
                self.cache_dir,
            )),
        })
    }
}

fn release_from_env() -> Option<String> {
    let service = std::env::var("TRIMTAB_SERVICE").ok()?;
    Some(match std::env::var("TRIMTAB_GROUP") {
        Ok(group) => format!("{service}/{group}"),
        Err(_) => service,
    })
}

/// The name of the program and its process id.
fn process_name() -> String {
    let path = std::env::args_os().next().map(PathBuf::from);
    let program = path.as_ref().and_then(|path| path.file_name()?.to_str());
    let program = program.filter(|name| name.len() <= PROGRAM_NAME_BYTES_MAX);
    format!("{}/{}", program.unwrap_or("caller"), std::process::id())
}
