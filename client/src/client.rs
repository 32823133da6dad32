//! The entry point for calling services and registering instances.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use trimtab_client_core::caller_info::CallerInfo;

use crate::balancer::BalancerBuilder;
use crate::client_inner::ClientInner;
use crate::endpoint::open_connections::CONNECTIONS_SOFT_LIMIT;
use crate::endpoint_picker::PickerBuilder;
use crate::environment::{self, setting};
use crate::error::Error;
use crate::http_client::HttpBuilder;
use crate::instance::InstanceBuilder;
use crate::local_release::LocalRelease;
use crate::registration::RegistrationBuilder;
use crate::registry::replicas::{DEFAULT_ENDPOINT, Replicas};
use crate::static_addresses::StaticAddresses;
use crate::tls;

/// Maximum length of the binary's name within the default caller name. The registry limits the
/// length of caller names.
const BINARY_NAME_BYTES_MAX: usize = 64;

/// A handle to the registry, used to call services and register instances.
///
/// Create one client per process and clone it as needed, which is cheap. Its balancers share one
/// watch stream, and its registrations share one keepalive stream. The streams close once the
/// client, its balancers and its registrations have all been dropped.
///
/// Connections and background tasks run on the Tokio runtime in which the client was built, so that
/// runtime has to keep running. Requests can come from any runtime.
///
/// The client sends a final load report when it's dropped or the runtime shuts down, which can
/// delay exit by a second. [`std::process::exit`] skips this report.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
}

/// Configures a [`Client`]. Created by [`Client::builder`].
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
    /// Creates a client configured from environment variables.
    ///
    /// Like the `trimtab` CLI, this reads the registry's endpoints from `TRIMTAB_ENDPOINTS` and
    /// defaults to `127.0.0.1:7070`. The client connects in the background, so the registry doesn't
    /// have to be available yet.
    ///
    /// # Errors
    ///
    /// See [`ClientBuilder::build`].
    ///
    /// # Panics
    ///
    /// Panics if called outside a Tokio runtime.
    pub fn from_env() -> Result<Self, Error> {
        Self::builder().build()
    }

    /// Creates a client for the registry at `endpoints`, a comma-separated list of `host:port`.
    ///
    /// Other settings come from the environment. The client connects in the background, so the
    /// registry doesn't have to be available yet.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] unless the list contains 1 to 64 valid endpoints. See also
    /// [`ClientBuilder::build`].
    ///
    /// # Panics
    ///
    /// Panics if called outside a Tokio runtime.
    pub fn new(endpoints: &str) -> Result<Self, Error> {
        Self::builder().endpoints(endpoints).build()
    }

    /// Returns a builder for setting options such as the client's name, zone and disk cache.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns a builder for a [`Balancer`](crate::Balancer) that calls `service` over gRPC.
    ///
    /// Service names are case-insensitive and consist of 1 to 63 characters from `[a-z0-9._-]`. The
    /// name is validated when the balancer is created.
    pub fn service(&self, service: impl Into<String>) -> BalancerBuilder {
        let service = service.into().to_ascii_lowercase();
        BalancerBuilder::new(Arc::clone(&self.inner), service)
    }

    /// Returns a builder for an HTTP client. See [`http_client`](crate::http_client).
    pub fn http(&self) -> HttpBuilder {
        HttpBuilder::new(Arc::clone(&self.inner))
    }

    /// Returns a builder for an [`EndpointPicker`](crate::EndpointPicker), for protocols other than
    /// gRPC and HTTP. See [`service`](Self::service) for valid names.
    pub fn picker(&self, service: impl Into<String>) -> PickerBuilder {
        let service = service.into().to_ascii_lowercase();
        PickerBuilder::new(Arc::clone(&self.inner), service)
    }

    /// Returns a builder for an [`Instance`](crate::Instance) that serves `service` with tonic or
    /// axum.
    pub fn instance(&self, service: impl Into<String>) -> InstanceBuilder {
        InstanceBuilder::new(Arc::clone(&self.inner), service.into())
    }

    /// Returns a builder that registers a server with its own listener.
    ///
    /// Use this when [`instance`](Self::instance) isn't an option. Call
    /// [`start`](RegistrationBuilder::start) once the server is listening, and drain the
    /// registration before shutting down.
    ///
    /// `group` is the instance's release, and `address` is the `host:port` that callers connect to.
    /// Addresses are limited to 255 bytes, and service and group names to 63.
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

    /// Reports when the certificate served by an instance expires, once that certificate is due for
    /// renewal.
    ///
    /// The registry raises an alarm until you report `None`. `trimtab run` uses this because the
    /// child process might keep serving an old certificate after the files are renewed.
    #[doc(hidden)]
    pub fn report_expiring_certificate(&self, expires_at: Option<SystemTime>) {
        let since_epoch = expires_at
            .and_then(|expires_at| expires_at.duration_since(SystemTime::UNIX_EPOCH).ok());
        let seconds = since_epoch.unwrap_or_default().as_secs();
        self.inner
            .leases()
            .set_served_certificate_expires_at(seconds);
    }

    /// Returns the ID that identifies this client in the registry's list of callers.
    pub fn caller_id(&self) -> &str {
        self.inner.caller_id()
    }
}

// === impl ClientBuilder ===

impl ClientBuilder {
    /// Sets the registry's endpoints, as a comma-separated list of 1 to 64 `host:port` addresses.
    ///
    /// Defaults to `TRIMTAB_ENDPOINTS`, or `127.0.0.1:7070` if that isn't set.
    pub fn endpoints(mut self, endpoints: &str) -> Self {
        self.endpoints = Some(endpoints.to_owned());
        self
    }

    /// Sets the name shown for this process in `trimtab status` and caller lists, up to 128 bytes.
    ///
    /// Defaults to the binary's name and process ID.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the service and group that this process belongs to.
    ///
    /// The console uses this to show which services call each other, and ignores invalid names. The
    /// default is the first of these that applies:
    ///
    /// 1. The service and group of this client's instances, if they all agree.
    /// 2. `TRIMTAB_SERVICE` and `TRIMTAB_GROUP`, which `trimtab run` sets.
    /// 3. The service named in the client's certificate.
    pub fn part_of(mut self, service: &str, group: &str) -> Self {
        self.part_of = Some(format!("{service}/{group}"));
        self
    }

    /// Sets this process's zone for zone-aware routing. Defaults to `TRIMTAB_ZONE`.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Sets the caller ID, which must be unique across all processes. Defaults to a random ID.
    ///
    /// IDs consist of 1 to 253 characters from `[A-Za-z0-9._-]`.
    pub fn caller_id(mut self, id: impl Into<String>) -> Self {
        self.caller_id = Some(id.into());
        self
    }

    /// Enables per-instance request metrics.
    ///
    /// Disabled by default, because the metrics recorder keeps an instance's time series even after
    /// the instance is removed.
    pub fn instance_metrics(mut self, enabled: bool) -> Self {
        self.instance_metrics = enabled;
        self
    }

    /// Sets whether to inspect the first 8 KiB of sampled response bodies during a rollout.
    ///
    /// This lets canary analysis detect missing fields. Only field names are reported, never
    /// values. Enabled by default.
    pub fn read_bodies(mut self, enabled: bool) -> Self {
        self.skips_bodies = !enabled;
        self
    }

    /// Caches each service's latest view in a directory, so that the process can start during a
    /// registry outage. Disabled by default.
    ///
    /// If the registry doesn't respond within half a second, the cached view is used until it does.
    /// A corrupt file or full disk only logs a warning, and multiple processes can share the
    /// directory.
    ///
    /// Cached addresses may have been reassigned to other processes. Keep the directory local to
    /// the machine or container, so that it doesn't outlive the network those addresses belong to.
    pub fn cache_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.cache_dir = Some(path.into());
        self
    }

    /// Enables TLS using `tls.crt`, `tls.key` and `ca.crt` from the given directory.
    ///
    /// TLS then applies to the registry and to any instance that serves it. The files can be
    /// replaced at runtime, and new connections pick up the change.
    ///
    /// Defaults to `TRIMTAB_TLS`. If neither is set, connections use plaintext.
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

    /// Creates the client, which connects in the background.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if an endpoint, ID, name or file is invalid, or if TLS is
    /// configured but neither TLS feature is enabled.
    ///
    /// # Panics
    ///
    /// Panics if called outside a Tokio runtime.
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
            connections_max: *CONNECTIONS_SOFT_LIMIT,
            instance_metrics: self.instance_metrics,
            reads_bodies: !self.skips_bodies,
        });
        caller.validate()?;
        let local_release = LocalRelease::new(Arc::clone(&caller), has_fixed_release);

        let tls_dir = setting(self.tls_dir, environment::TLS)?;
        let credentials = tls_dir.as_deref().map(tls::load).transpose()?;
        let static_addresses = StaticAddresses::new(self.static_addresses, credentials.as_ref())?;

        // Start at a random endpoint to spread clients across the replicas.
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

/// Returns `SERVICE/GROUP`, `SERVICE` or an empty string, depending on which variables are set.
fn release_from_env() -> Result<String, Error> {
    let service: Option<String> = setting(None, environment::SERVICE)?;
    let group: Option<String> = setting(None, environment::GROUP)?;
    Ok(match (service, group) {
        (Some(service), Some(group)) => format!("{service}/{group}"),
        (service, _) => service.unwrap_or_default(),
    })
}

/// Returns the default caller name, `BINARY/PID`.
fn process_name() -> String {
    let path = std::env::args_os().next().map(PathBuf::from);
    let binary = path
        .as_ref()
        .and_then(|path| path.file_name()?.to_str())
        .filter(|name| name.len() <= BINARY_NAME_BYTES_MAX)
        .unwrap_or("caller");
    format!("{binary}/{}", std::process::id())
}
