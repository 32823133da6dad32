//! Registers an instance, keeps it registered, and drains it.

pub(crate) mod caller_acks;
pub(crate) mod keepalive;
pub(crate) mod leases;
pub(crate) mod registered;

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::registration_client::RegistrationClient;

use crate::client_inner::ClientInner;
use crate::error::Error;
use crate::registration::caller_acks::wait_for_acks;
use crate::registration::leases::{Key, Lease};
use crate::registration::registered::{NO_TIMEOUT, RegisteredInstance};
use crate::registry::failed_attempt::Retry;
use crate::registry::replicas::DEFAULT_TIMEOUT;

/// A good timeout for [`Registration::drain`], 10 seconds. A new route reaches every live caller in
/// less time.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Identifies this process in all its registrations. With it, the registry notices when another
/// process registers the same address.
static PROCESS_ID: LazyLock<u32> = LazyLock::new(|| rand::random_range(1..=u32::MAX));

/// Settings of a [`Registration`]. Created by [`Client::register`](crate::Client::register).
#[derive(Clone)]
#[must_use = "call start() to register"]
pub struct RegistrationBuilder {
    client: Arc<ClientInner>,
    request: wire::RegisterRequest,
    instance: wire::Instance,
    id: Option<String>,
    ttl: Option<Duration>,
    startup_timeout: Option<Duration>,
}

/// Whether an instance takes calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Readiness {
    /// The instance takes no calls yet. Callers may connect already.
    Starting,
    /// The instance takes calls.
    Ready,
}

/// The version of HTTP that an instance speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2, also for gRPC.
    Http2,
}

/// The result of a drain.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Drained {
    /// Whether all callers have confirmed that they send no new calls.
    pub complete: bool,
    /// The names of callers that have not confirmed this, at most 100.
    pub laggards: Vec<String>,
}

/// A registered instance. It stays registered until it is drained, deregistered or dropped.
///
/// The registration is renewed in the background. If it is lost, the instance registers again. When
/// this value is dropped, callers prefer other instances at once, and the registry removes the
/// instance after its TTL.
pub struct Registration {
    instance: Arc<RegisteredInstance>,
    _stop: DropGuard,
}

// === impl RegistrationBuilder ===

impl RegistrationBuilder {
    pub(crate) fn new(client: Arc<ClientInner>, service: String) -> Self {
        let zone = client.zone().to_owned();
        Self {
            client,
            request: wire::RegisterRequest {
                service,
                process_id: *PROCESS_ID,
                ..wire::RegisterRequest::default()
            },
            instance: wire::Instance {
                zone,
                status: wire::InstanceStatus::Ready.into(),
                ..wire::Instance::default()
            },
            id: None,
            ttl: None,
            startup_timeout: None,
        }
    }

    /// An id that is unique within the service, 1 to 253 characters of `[A-Za-z0-9._-]`. Default:
    /// the address.
    ///
    /// Use the same id after a restart if an operator's `trimtab instance drain` should stay in
    /// effect.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// The zone that the instance runs in. A route can prefer instances of the caller's zone.
    /// Default: the zone of the client.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.instance.zone = zone.into();
        self
    }

    /// The share of calls relative to other instances of the group, 1 to 10,000. Default: 100.
    pub fn capacity(mut self, capacity: u32) -> Self {
        self.instance.capacity = capacity;
        self
    }

    /// Adds a key and value that callers can read. An instance has at most 32 pairs and 4 KiB in
    /// total. A key has 1 to 64 bytes, and a value at most 512 bytes.
    pub fn metadata(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.instance.metadata.insert(key.into(), value.into());
        self
    }

    /// The version of HTTP that the instance speaks. Envoy converts each request to it. Default:
    /// Envoy uses the version of each request.
    pub fn protocol(self, protocol: Protocol) -> Self {
        let name = match protocol {
            Protocol::Http1 => "http1",
            Protocol::Http2 => "http2",
        };
        self.metadata("trimtab.protocol", name)
    }

    /// The Prometheus endpoint of the instance: `/PATH`, or `:PORT/PATH` for another port. Rollouts
    /// then also judge the release by these metrics. `trimtab check SERVICE` shows whether that
    /// works.
    pub fn metrics(self, endpoint: impl Into<String>) -> Self {
        self.metadata(trimtab_proto::metrics_endpoint::KEY, endpoint)
    }

    /// Identifies the process that listens at the address. Default: this process.
    ///
    /// Set it in a program that registers other processes. Use a random number for each process, or
    /// 0 to distinguish them by id. When another process registers the same address, and the old
    /// instance sends no keepalives, the registry removes the old instance at once.
    #[doc(hidden)]
    pub fn process_id(mut self, process_id: u32) -> Self {
        self.request.process_id = process_id;
        self
    }

    /// How long the instance stays registered after its last keepalive, 3 seconds to 10 minutes.
    /// Default: 15 seconds. Keepalives are sent three times in this period.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Whether the instance serves TLS, with the certificate of this client. Callers then send
    /// calls only to a server that proves the same identity. Default: no.
    pub fn tls(mut self, serves_tls: bool) -> Self {
        self.request.tls = serves_tls;
        self
    }

    /// Registers the instance as [`Readiness::Starting`]. Call [`Registration::set_readiness`] when
    /// it is ready.
    pub fn starting(mut self) -> Self {
        self.instance.status = wire::InstanceStatus::Starting.into();
        self
    }

    /// How long [`start`](Self::start) tries while no replica of the registry answers. Default: no
    /// limit.
    #[doc(hidden)]
    pub fn startup_timeout(mut self, limit: Duration) -> Self {
        self.startup_timeout = Some(limit);
        self
    }

    /// Registers the instance and sends keepalives from now on. Call it when the server listens.
    ///
    /// While the registry is unavailable, it waits and tries again.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the message names the field, its value and the rule. [`Error::Rejected`]:
    /// for example, the group is being torn down. [`Error::PermissionDenied`] and
    /// [`Error::Unauthenticated`]: the certificate does not allow it.
    pub async fn start(self) -> Result<Registration, Error> {
        let limit = self.startup_timeout.unwrap_or(NO_TIMEOUT);
        let registration = self.prepare()?;
        registration.register_with_timeout(limit).await?;
        Ok(registration)
    }

    /// Sets the group, and the address that callers connect to.
    pub(crate) fn with_group_and_address(mut self, group: String, address: String) -> Self {
        self.instance.group = group;
        self.instance.address = address;
        self
    }

    /// Returns a registration that has no lease yet.
    pub(crate) fn prepare(mut self) -> Result<Registration, Error> {
        if let Some(ttl) = self.ttl {
            let converted = prost_types::Duration::try_from(ttl).map_err(|_| {
                Error::invalid(format!("ttl {ttl:?} must be 3 seconds to 10 minutes"))
            })?;
            self.request.ttl = Some(converted);
        }

        self.instance.id = self.id.unwrap_or_else(|| self.instance.address.clone());
        let lease = Arc::new(Lease::new(Key {
            service: self.request.service.clone(),
            instance_id: self.instance.id.clone(),
        }));
        self.client
            .local_release()
            .instance_started(&self.request.service, &self.instance.group);
        self.request.instance = Some(self.instance);

        let leases = self.client.leases();
        leases.add(&lease)?;
        if leases.count(&lease.key.service) == 2 {
            tracing::warn!(
                service = lease.key.service,
                "this client registers one service at several addresses, and callers balance across \
                 all of them; if they serve different protocols or routes, use separate service names"
            );
        }

        let instance = Arc::new(RegisteredInstance::new(self.client, lease, self.request));
        let stop = CancellationToken::new();
        let task = Arc::clone(&instance).keep_registered(stop.clone());
        instance.client.runtime().spawn(task);

        Ok(Registration {
            instance,
            _stop: stop.drop_guard(),
        })
    }
}

impl fmt::Debug for RegistrationBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistrationBuilder")
            .field("service", &self.request.service)
            .field("instance", &self.instance)
            .finish_non_exhaustive()
    }
}

// === impl Registration ===

impl Registration {
    /// Gets the first lease. Tries for up to `limit` while the registry is unavailable.
    pub(crate) async fn register_with_timeout(&self, limit: Duration) -> Result<(), Error> {
        self.instance.register_with_timeout(limit).await
    }

    /// The name of the service.
    pub fn service(&self) -> &str {
        &self.instance.lease.key.service
    }

    /// The id of the instance.
    pub fn id(&self) -> &str {
        &self.instance.lease.key.instance_id
    }

    /// Sets whether the instance takes calls.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::UnknownOutcome`]: no replica answered within 5 seconds.
    /// The new state is then sent with the next registration, if there is another registration.
    pub async fn set_readiness(&self, readiness: Readiness) -> Result<(), Error> {
        let status = match readiness {
            Readiness::Starting => wire::InstanceStatus::Starting,
            Readiness::Ready => wire::InstanceStatus::Ready,
        };
        self.set_status(status, "").await
    }

    /// Sets [`Readiness::Starting`] with a reason, such as "no connection to the database".
    /// `trimtab status` and the console show its first 512 bytes.
    ///
    /// Each call is a write to the registry, so call it only when the reason changes.
    ///
    /// # Errors
    /// The errors are those of [`set_readiness`](Self::set_readiness).
    pub async fn set_not_ready(&self, reason: &str) -> Result<(), Error> {
        self.set_status(wire::InstanceStatus::Starting, reason)
            .await
    }

    async fn set_status(&self, status: wire::InstanceStatus, reason: &str) -> Result<(), Error> {
        self.instance.set_desired_status(status, reason);
        // A lost lease is no error here, because the next registration carries the new status.
        self.instance.send_status(DEFAULT_TIMEOUT).await?;
        Ok(())
    }

    /// Waits until the registry asks the instance to shut down, because its group is being torn
    /// down. Then call [`drain`](Self::drain).
    pub async fn shutdown_requested(&self) {
        let mut requested = self.instance.lease.shutdown_requested.subscribe();
        // Fails only when the sender is dropped, but `self` owns it.
        let _ = requested.wait_for(|requested| *requested).await;
    }

    /// Whether the registry has asked the instance to shut down.
    pub fn is_shutdown_requested(&self) -> bool {
        *self.instance.lease.shutdown_requested.borrow()
    }

    /// Waits until an operator has drained the instance with `trimtab instance drain`. It then gets
    /// no new calls. The drain can be older than this process. The crate also logs it as a warning.
    #[doc(hidden)]
    pub async fn drained_by_operator(&self) {
        let mut drained = self.instance.lease.drained.subscribe();
        // Fails only when the sender is dropped, but `self` owns it.
        let _ = drained.wait_for(|drained| *drained).await;
    }

    /// Waits until no drain by an operator applies to the instance.
    #[doc(hidden)]
    pub async fn undrained(&self) {
        let mut drained = self.instance.lease.drained.subscribe();
        let _ = drained.wait_for(|drained| !drained).await;
    }

    /// Waits until no replica of the registry answers keepalives, and returns the last error.
    /// Callers continue to call this instance. The registration continues when the registry is
    /// available again.
    #[doc(hidden)]
    pub async fn registry_unavailable(&self) -> String {
        let mut unavailable = self.instance.client.leases().unavailable();
        let reason = unavailable.wait_for(Option::is_some).await;
        // Fails only when the sender is dropped, but `self` owns it.
        reason
            .ok()
            .and_then(|unavailable| unavailable.clone())
            .unwrap_or_default()
    }

    /// Waits until the registry answers keepalives.
    #[doc(hidden)]
    pub async fn registry_available(&self) {
        let mut unavailable = self.instance.client.leases().unavailable();
        let _ = unavailable.wait_for(Option::is_none).await;
    }

    /// Removes the instance from the service without a failed call. Stops new calls, waits until
    /// every caller has confirmed that, and deregisters the instance. Waits at most `timeout`;
    /// [`DRAIN_TIMEOUT`] is a good value.
    ///
    /// After this, shut the server down gracefully: it may still receive and process calls that
    /// were sent before. This function does not wait for callers that are not connected to the
    /// registry. They notice when the server closes their connections.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::UnknownOutcome`]: no replica answered. If all replicas
    /// refuse connections, it tries for a second. Otherwise it tries for `timeout`, but at least 5
    /// seconds. The registry then removes the instance after its TTL.
    pub async fn drain(self, timeout: Duration) -> Result<Drained, Error> {
        let drained = self.stop_traffic(timeout).await?;
        self.deregister().await?;
        Ok(drained)
    }

    /// The first part of [`drain`](Self::drain): stops new calls and waits until every caller has
    /// confirmed that. The instance stays registered as DRAINING, so operators can see it. Call
    /// [`deregister`](Self::deregister) when the last call has ended.
    ///
    /// # Errors
    /// The errors are those of [`drain`](Self::drain). After an error, it may be called again.
    pub async fn stop_traffic(&self, timeout: Duration) -> Result<Drained, Error> {
        let started = Instant::now();
        self.instance.stop_registering().await;

        let total_timeout = timeout.max(DEFAULT_TIMEOUT);
        let Some(revision) = self.instance.send_status(total_timeout).await? else {
            // The lease was lost, so the instance is in no view, and there are no acks to wait for.
            return Ok(Drained {
                complete: true,
                laggards: Vec::new(),
            });
        };

        let replicas = self.instance.client.replicas();
        let remaining = timeout.saturating_sub(started.elapsed());
        Ok(wait_for_acks(replicas, self.service(), revision, remaining).await)
    }

    /// Removes the instance at once. Calls that were just sent to it may fail;
    /// [`drain`](Self::drain) avoids that.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::UnknownOutcome`]: no replica answered within 5 seconds.
    /// The registry then removes the instance after its TTL at the latest.
    pub async fn deregister(self) -> Result<(), Error> {
        self.deregister_inner(None).await
    }

    /// As [`deregister`](Self::deregister), for a supervisor whose program has ended by itself. A
    /// rollout counts this as a restart. For a signal, `exit_code` is 128 plus its number.
    ///
    /// # Errors
    /// The errors are those of [`deregister`](Self::deregister).
    #[doc(hidden)]
    pub async fn deregister_exited(self, exit_code: u32) -> Result<(), Error> {
        self.deregister_inner(Some(exit_code)).await
    }

    async fn deregister_inner(self, exit_code: Option<u32>) -> Result<(), Error> {
        self.instance.stop_registering().await;
        let lease = self.instance.lease.reference();
        // The keepalives end first, so that the lease expires even if the request below fails.
        self.instance.client.leases().remove(&self.instance.lease);
        let Some(lease) = lease else {
            return Ok(());
        };

        let request = wire::DeregisterRequest {
            lease: Some(lease),
            exit_code,
            cluster_id: self.instance.client.leases().cluster(),
        };
        let replicas = self.instance.client.replicas();
        let deregistered = replicas.call(
            "Deregister",
            Retry::Idempotent,
            DEFAULT_TIMEOUT,
            |channel| {
                let request = request.clone();
                async move { RegistrationClient::new(channel).deregister(request).await }
            },
        );
        deregistered.await?;
        Ok(())
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.instance.client.leases().remove(&self.instance.lease);
    }
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registration")
            .field("service", &self.service())
            .field("id", &self.id())
            .finish_non_exhaustive()
    }
}
