//! The client of a process: calls services and registers instances.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use trimtab_client_core::caller_info::CallerInfo;

use crate::balancer::BalancerBuilder;
use crate::client_inner::ClientInner;
use crate::endpoint::open_connections::CONNECTIONS_MAX;
use crate::environment::{self, setting};
use crate::error::Error;
use crate::http_client::HttpBuilder;
use crate::instance::InstanceBuilder;
use crate::local_release::LocalRelease;
use crate::registration::RegistrationBuilder;
use crate::registry::replicas::{DEFAULT_ENDPOINT, Replicas};
use crate::static_addresses::StaticAddresses;
use crate::tls;

/// The maximum length of a program name. Longer names are not used, because the registry limits the
/// names of processes.
const BINARY_NAME_BYTES_MAX: usize = 64;

/// Connects a process to the registry. Cheap to clone. Create one client for each process.
///
/// All balancers share one watch stream, and all registrations share one keepalive stream. The
/// streams end when the client, its balancers and its registrations are dropped.
///
/// Connections and background tasks run on the Tokio runtime in which the client was built, so that
/// runtime has to keep running. Requests can come from any runtime.
///
/// The last calls are reported to the registry on drop, or when the runtime shuts down. That can
/// delay exit by a second. [`std::process::exit`] skips this report.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
}

/// Settings of a [`Client`]. Created by [`Client::builder`].
#[derive(Debug, Clone, Default)]
#[must_use = "call build() to get the client"]
pub struct ClientBuilder {
    name: Option<String>,
    part_of: Option<String>,
    endpoints: Option<String>,
    zone: Option<String>,
    caller_id: Option<String>,
    cache_dir: Option<PathBuf>,
    tls_dir: Option<PathBuf>,
    static_addresses: BTreeMap<String, String>,
    instance_metrics: bool,
    skips_bodies: bool,
}

// === impl Client ===

impl Client {
    /// Creates a client of the registry that `TRIMTAB_ENDPOINTS` names, as the `trimtab` command
    /// does. Without that variable, the registry is at `127.0.0.1:7070`.
    ///
    /// Returns at once and connects in the background. The registry may be unavailable.
    ///
    /// # Errors
    /// As [`ClientBuilder::build`].
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn from_env() -> Result<Self, Error> {
        Self::builder().build()
    }

    /// Creates a client of the registry whose replicas are at `endpoints`: `host:port`, separated
    /// by commas.
    ///
    /// Returns at once and connects in the background. The registry may be unavailable.
    ///
    /// # Errors
    /// [`Error::Invalid`]: there are not 1 to 64 endpoints, or one cannot be read. Also those of
    /// [`ClientBuilder::build`], because the other settings come from the environment.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn new(endpoints: &str) -> Result<Self, Error> {
        Self::builder().endpoints(endpoints).build()
    }

    /// Returns settings for a client: its name, its zone, a cache on disk.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns the settings of a [`Balancer`](crate::Balancer), which calls `service` by gRPC. Case
    /// is ignored, as in a host name.
    ///
    /// A name has 1 to 63 characters of `[a-z0-9._-]`. It is checked when the balancer is created.
    pub fn service(&self, service: impl Into<String>) -> BalancerBuilder {
        let service = service.into().to_ascii_lowercase();
        BalancerBuilder::new(Arc::clone(&self.inner), service)
    }

    /// Returns the settings of a client that calls services by HTTP. See
    /// [`http_client`](crate::http_client).
    pub fn http(&self) -> HttpBuilder {
        HttpBuilder::new(Arc::clone(&self.inner))
    }

    /// Returns the settings of an [`Instance`](crate::Instance), which serves `service` with tonic
    /// or axum.
    pub fn instance(&self, service: impl Into<String>) -> InstanceBuilder {
        InstanceBuilder::new(Arc::clone(&self.inner), service.into())
    }

    /// Registers a server that cannot take its connections from [`instance`](Self::instance). Call
    /// [`start`](RegistrationBuilder::start) when the server listens, and drain it before it stops.
    ///
    /// `group` is the release that the instance runs. `address` is the `host:port` that callers
    /// connect to, at most 255 bytes. The names of a service and a group have at most 63 bytes.
    pub fn register(
        &self,
        service: impl Into<String>,
        group: impl Into<String>,
        address: impl Into<String>,
    ) -> RegistrationBuilder {
        if let Ok(Some(false)) = setting(None, environment::REGISTER) {
            tracing::warn!(
                "Client::register ignores TRIMTAB_REGISTER=false; if `trimtab run` or Kubernetes \
                 also registers this address, the registrations will conflict"
            );
        }

        let inner = Arc::clone(&self.inner);
        RegistrationBuilder::new(inner, service.into())
            .with_group_and_address(group.into(), address.into())
    }

    /// Reports that the instances of this client serve a certificate that is due for renewal, and
    /// when it ends. The registry raises an alarm until you report `None`.
    ///
    /// This is for `trimtab run`, whose program may not read its certificate files again.
    #[doc(hidden)]
    pub fn report_expiring_certificate(&self, expires_at: Option<SystemTime>) {
        let since_epoch = expires_at
            .and_then(|expires_at| expires_at.duration_since(SystemTime::UNIX_EPOCH).ok());
        let seconds = since_epoch.unwrap_or_default().as_secs();
        self.inner
            .leases()
            .set_served_certificate_expires_at(seconds);
    }

    /// The id of this process in the registry's list of callers.
    pub fn caller_id(&self) -> &str {
        self.inner.caller_id()
    }
}

// === impl ClientBuilder ===

impl ClientBuilder {
    /// The replicas of the registry: 1 to 64 times `host:port`, separated by commas. Default: the
    /// environment variable `TRIMTAB_ENDPOINTS`, or else `127.0.0.1:7070`.
    pub fn endpoints(mut self, endpoints: &str) -> Self {
        self.endpoints = Some(endpoints.to_owned());
        self
    }

    /// The name of this process in `trimtab status` and in lists of callers, at most 128 bytes.
    /// Default: the name of the program and its process id.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// The service and the group of this process. The console then shows which services call each
    /// other. Names that are not valid are not shown.
    ///
    /// Default: the release of the instances of this client, if they all have the same one.
    /// Otherwise the environment variables `TRIMTAB_SERVICE` and `TRIMTAB_GROUP`, which `trimtab
    /// run` sets. Without them, the service of the certificate.
    pub fn part_of(mut self, service: &str, group: &str) -> Self {
        self.part_of = Some(format!("{service}/{group}"));
        self
    }

    /// The zone that this process runs in. A route can prefer instances of the caller's zone.
    /// Default: the environment variable `TRIMTAB_ZONE`.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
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

    /// Pins a service to comma-separated addresses, for local development or a mock server. Its
    /// requests bypass the registry, traffic shifting and canary analysis, so this logs a warning.
    ///
    /// `TRIMTAB_STATIC_ADDRESSES` does the same for services that aren't pinned here, as in
    /// `prices=127.0.0.1:8081;inventory=127.0.0.1:8082,127.0.0.1:8083`.
    ///
    /// If the client has a certificate, `HOST:PORT` uses TLS, and the server must authenticate as
    /// that service. Write `http://HOST:PORT` for plaintext. [`BalancerBuilder::identity`] and
    /// [`BalancerBuilder::tls_ca`] require TLS either way.
    pub fn static_addresses(mut self, service: &str, addresses: &str) -> Self {
        let service = service.to_ascii_lowercase();
        self.static_addresses.insert(service, addresses.to_owned());
        self
    }

    /// Creates the client. See [`Client::new`].
    ///
    /// # Errors
    /// [`Error::Invalid`]: the message names the endpoint, id, name or file that is not valid. It
    /// is also returned if TLS is set, and the crate was built without a feature for TLS.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn build(self) -> Result<Client, Error> {
        let has_fixed_release = self.part_of.is_some();
        let random_id = || format!("{:016x}", rand::random::<u64>());
        let caller = Arc::new(CallerInfo {
            id: self.caller_id.unwrap_or_else(random_id).into(),
            secret: rand::random(),
            name: self.name.unwrap_or_else(process_name),
            part_of: self.part_of.map_or_else(release_from_env, Ok)?,
            zone: setting(self.zone, environment::ZONE)?
                .unwrap_or_default()
                .into(),
            connections_max: *CONNECTIONS_MAX,
            instance_metrics: self.instance_metrics,
            reads_bodies: !self.skips_bodies,
        });
        caller.validate()?;
        let local_release = LocalRelease::new(Arc::clone(&caller), has_fixed_release);

        let tls_dir = setting(self.tls_dir, environment::TLS)?;
        let credentials = tls_dir.as_deref().map(tls::load).transpose()?;
        let static_addresses = StaticAddresses::new(self.static_addresses, credentials.as_ref())?;

        // Clients with the same list start at different replicas.
        let endpoints = setting(self.endpoints, environment::ENDPOINTS)?;
        let replicas = Replicas::parse(endpoints.as_deref().unwrap_or(DEFAULT_ENDPOINT))?
            .starting_at(rand::random_range(0..usize::MAX))
            .with_credentials(credentials.as_ref());

        let inner = ClientInner::start(
            replicas,
            caller,
            local_release,
            credentials,
            static_addresses,
            self.cache_dir,
        );
        Ok(Client {
            inner: Arc::new(inner),
        })
    }
}

/// Returns `SERVICE/GROUP`, `SERVICE`, or an empty text.
fn release_from_env() -> Result<String, Error> {
    let service: Option<String> = setting(None, environment::SERVICE)?;
    let group: Option<String> = setting(None, environment::GROUP)?;
    Ok(match (service, group) {
        (Some(service), Some(group)) => format!("{service}/{group}"),
        (service, _) => service.unwrap_or_default(),
    })
}

/// The name of the program and its process id.
fn process_name() -> String {
    let path = std::env::args_os().next().map(PathBuf::from);
    let binary = path
        .as_ref()
        .and_then(|path| path.file_name()?.to_str())
        .filter(|name| name.len() <= BINARY_NAME_BYTES_MAX)
        .unwrap_or("caller");
    format!("{binary}/{}", std::process::id())
}
