//! The settings of an instance.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::net::{TcpListener, ToSocketAddrs};
use tokio::sync::watch;

use crate::client_inner::ClientInner;
use crate::environment::{self, setting};
use crate::error::Error;
use crate::incoming::listener::{AllowCaller, Incoming, ServerTls};
use crate::instance::address::advertised;
use crate::instance::lifecycle::Instance;
use crate::instance::readiness::ReadinessHandle;
use crate::registration::{DRAIN_TIMEOUT, Protocol, RegistrationBuilder};
use crate::tls;

/// The default grace period. Together with the drain and the deregistration, it fits into the 30
/// seconds that Kubernetes gives a Pod to stop.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The accept queue's length, which has to absorb a burst or a pause. The kernel caps it at
/// `net.core.somaxconn`.
const BACKLOG: i32 = 4_096;

/// Settings of an [`Instance`]. Created by [`Client::instance`](crate::Client::instance).
#[must_use = "call bind() to get the instance"]
pub struct InstanceBuilder {
    client: Arc<ClientInner>,
    service: String,
    group: Option<String>,
    host: Option<String>,
    registers: Option<bool>,
    registration: RegistrationBuilder,
    /// Whether the program has set something that only a registration applies.
    has_registration_settings: bool,
    serves_tls: Option<bool>,
    allow: Option<AllowCaller>,
    readiness: Option<ReadinessHandle>,
    signal: Option<BoxFuture<'static, ()>>,
    drain_timeout: Duration,
    grace_period: Duration,
}

impl InstanceBuilder {
    pub(crate) fn new(client: Arc<ClientInner>, service: String) -> Self {
        Self {
            registration: RegistrationBuilder::new(Arc::clone(&client), service.clone()),
            client,
            service,
            group: None,
            host: None,
            registers: None,
            has_registration_settings: false,
            serves_tls: None,
            allow: None,
            readiness: None,
            signal: None,
            drain_timeout: DRAIN_TIMEOUT,
            grace_period: GRACE_PERIOD,
        }
    }

    /// The release that this process runs, such as `v42`. Default: the environment variable
    /// `TRIMTAB_GROUP`. One of them must be set, or a new release would join the old one and get
    /// calls at once.
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = Some(group.into());
        self
    }

    /// The name or IP address that callers connect to. Add `:PORT` if their port is not that of the
    /// listener. Default: the environment variable `TRIMTAB_HOST`, or else the address of the
    /// listener.
    ///
    /// A listener on `0.0.0.0` or `[::]` needs a host, unless the registry is on loopback.
    pub fn host(mut self, host: impl Into<String>) -> Self {
        self.host = Some(host.into());
        self.has_registration_settings = true;
        self
    }

    /// The id within the service, at most 253 characters. See [`RegistrationBuilder::id`].
    pub fn id(self, id: impl Into<String>) -> Self {
        self.map_registration(|registration| registration.id(id))
    }

    /// The share of calls within the group, 1 to 10,000. See [`RegistrationBuilder::capacity`].
    pub fn capacity(self, capacity: u32) -> Self {
        self.map_registration(|registration| registration.capacity(capacity))
    }

    /// Adds a key and a value for callers. See [`RegistrationBuilder::metadata`].
    pub fn metadata(self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.map_registration(|registration| registration.metadata(key, value))
    }

    /// The Prometheus endpoint, for rollouts. See [`RegistrationBuilder::metrics`].
    pub fn metrics(self, endpoint: impl Into<String>) -> Self {
        self.map_registration(|registration| registration.metrics(endpoint))
    }

    /// The version of HTTP that Envoy uses. See [`RegistrationBuilder::protocol`].
    pub fn protocol(self, protocol: Protocol) -> Self {
        self.map_registration(|registration| registration.protocol(protocol))
    }

    /// The time to live of the lease, 3 seconds to 10 minutes. See [`RegistrationBuilder::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        self.map_registration(|registration| registration.ttl(ttl))
    }

    fn map_registration(
        mut self,
        change: impl FnOnce(RegistrationBuilder) -> RegistrationBuilder,
    ) -> Self {
        self.registration = change(self.registration);
        self.has_registration_settings = true;
        self
    }

    /// Whether the instance registers itself. Turn it off where the sync on Kubernetes registers
    /// the process. Default: the environment variable `TRIMTAB_REGISTER`, or else `true`.
    /// `trimtab run` sets that variable to `false`.
    ///
    /// Without a registration, the other program decides about the readiness and the drain. The
    /// instance then learns of revoked callers only if this client calls a service.
    pub fn register(mut self, registers: bool) -> Self {
        self.registers = Some(registers);
        self
    }

    /// Whether the instance serves TLS, and accepts only callers with a certificate. Default: the
    /// environment variable `TRIMTAB_SERVES_TLS`, which `trimtab run` sets. Without it, an instance
    /// serves TLS if its client has a certificate.
    ///
    /// An instance that has a certificate and does not register itself needs this setting or the
    /// variable. Callers learn of TLS from the registration, which another program then makes.
    ///
    /// While the replicas allow plain text, a registered instance without [`allow`](Self::allow)
    /// does so too. So a running system can move to TLS in any order.
    pub fn tls(mut self, serves_tls: bool) -> Self {
        self.serves_tls = Some(serves_tls);
        self
    }

    /// Accepts only callers whose identity passes `allow`, such as `spiffe://trimtab/service/cart`.
    /// Other connections are closed before the server reads a request. It needs TLS.
    pub fn allow(mut self, allow: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        self.allow = Some(Arc::new(allow));
        self
    }

    /// Lets the application decide when the instance receives traffic. By default, it's ready as
    /// soon as it's serving.
    pub fn readiness(mut self, handle: &ReadinessHandle) -> Self {
        self.readiness = Some(handle.clone());
        self
    }

    /// Stops the instance when `signal` returns, and not at SIGTERM or Ctrl-C. The crate then
    /// installs no signal handler. A teardown still stops the instance.
    pub fn shutdown_on(mut self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        self.signal = Some(Box::pin(signal));
        self
    }

    /// How long a stopping instance waits until all callers have confirmed that they send no new
    /// calls. They usually do that within milliseconds. Default: 10 seconds.
    pub fn drain_timeout(mut self, timeout: Duration) -> Self {
        self.drain_timeout = timeout;
        self
    }

    /// How long open calls and streams may continue after the drain. Then their connections are
    /// closed. Default: 10 seconds.
    pub fn grace_period(mut self, period: Duration) -> Self {
        self.grace_period = period;
        self
    }

    /// Opens a port, such as `"0.0.0.0:8080"`. With port 0, the system chooses a free one. Call
    /// [`Instance::serve`] soon, because connections wait until then.
    ///
    /// # Errors
    /// [`Error::Serve`]: the port cannot be opened. Also the errors of
    /// [`listener`](Self::listener).
    pub async fn bind(self, address: impl ToSocketAddrs + fmt::Debug) -> Result<Instance, Error> {
        let bound = TcpListener::bind(&address).await.and_then(|listener| {
            // Listening again only changes the backlog.
            SockRef::from(&listener).listen(BACKLOG)?;
            Ok(listener)
        });

        match bound {
            Ok(listener) => self.listener(listener),
            Err(error) => Err(Error::Serve(
                format!("cannot bind {address:?}: {error}").into(),
            )),
        }
    }

    /// Uses a listener that the program has opened.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the group or the host is missing, or a setting is not valid. The message
    /// names the setting. [`Error::Serve`]: the address of the listener cannot be read.
    pub fn listener(self, listener: TcpListener) -> Result<Instance, Error> {
        let local_addr = listener
            .local_addr()
            .map_err(|error| Error::Serve(error.into()))?;
        let registers = setting(self.registers, environment::REGISTER)?.unwrap_or(true);
        let tls = self.server_tls(registers)?;
        let service = &self.service;

        let group = setting(self.group, environment::GROUP)?;
        if let Some(group) = &group {
            self.client.local_release().instance_started(service, group);
        }

        let registration = if registers {
            let group = group.ok_or_else(|| missing_group(service))?;
            let host = setting(self.host, environment::HOST)?;
            let is_local = self.client.replicas().are_on_loopback();
            let address = advertised(local_addr, host.as_deref(), is_local)?;
            Some(
                self.registration
                    .with_group_and_address(group, address)
                    .tls(tls.is_some())
                    .prepare()?,
            )
        } else {
            if self.readiness.is_some() {
                tracing::warn!(
                    service,
                    "another process registers this instance, so its readiness handle only takes \
                     effect through a readiness probe"
                );
            }
            if self.has_registration_settings {
                tracing::warn!(
                    service,
                    "the instance does not register itself, so its host, id, capacity and \
                     metadata are those that the registering program sets"
                );
            }
            None
        };

        tracing::info!(service, address = %local_addr, tls = tls.is_some(), registers, "listening");
        Ok(Instance {
            local_addr,
            incoming: Incoming::new(listener, tls),
            registration,
            is_registered: watch::Sender::new(false),
            readiness: self.readiness.unwrap_or_else(ReadinessHandle::ready),
            signal: self.signal,
            drain_timeout: self.drain_timeout,
            grace_period: self.grace_period,
        })
    }

    /// Returns how the instance serves TLS. `None`: it serves plain text.
    fn server_tls(&self, registers: bool) -> Result<Option<ServerTls>, Error> {
        let credentials = self.client.credentials();
        let serves_tls = match setting(self.serves_tls, environment::SERVES_TLS)? {
            Some(serves_tls) => serves_tls,
            None if registers || credentials.is_none() => credentials.is_some(),
            None => {
                return Err(Error::invalid(
                    "the instance has a certificate, but another program tells its callers whether \
                     to use TLS; set TRIMTAB_SERVES_TLS or InstanceBuilder::tls to true or false",
                ));
            }
        };
        // With `allow`, plain text is an error below, because any caller would be accepted.
        if !serves_tls && self.allow.is_none() {
            return Ok(None);
        }

        let Some(credentials) = credentials.cloned() else {
            return Err(Error::invalid(
                "InstanceBuilder::tls, InstanceBuilder::allow and TRIMTAB_SERVES_TLS need a \
                 certificate; set TRIMTAB_TLS to its directory",
            ));
        };
        if !serves_tls {
            return Err(Error::invalid(
                "InstanceBuilder::allow needs TLS, but this instance serves plain text; see \
                 InstanceBuilder::tls",
            ));
        }
        tls::check_can_serve(&credentials)?;

        Ok(Some(ServerTls {
            credentials,
            allow_plaintext: Arc::clone(&self.client.leases().allow_plaintext),
            allow: self.allow.clone(),
        }))
    }
}

impl fmt::Debug for InstanceBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InstanceBuilder")
            .field("service", &self.service)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}

fn missing_group(service: &str) -> Error {
    Error::invalid(format!(
        "the instance of {service} has no group; set TRIMTAB_GROUP or InstanceBuilder::group to \
         the name of this release, such as v42"
    ))
}
