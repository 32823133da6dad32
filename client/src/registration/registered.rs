//! Registers an instance, and re-registers it whenever its lease is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use trimtab_client_core::backoff::Backoff;
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::routing_client::RoutingClient;
use wire::InstanceStatus;

use crate::client_inner::ClientInner;
use crate::error::{Error, Reason};
use crate::registration::leases::{Lease, NO_CLUSTER, NO_LEASE};
use crate::registry::ReplicaChannel;
use crate::registry::failed_attempt::Retry;
use crate::registry::replicas::DEFAULT_TIMEOUT;

/// An effectively infinite timeout that won't overflow when added to an `Instant`.
pub(crate) const NO_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Backoff bounds for registration attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// How long a lease must last for the re-registration backoff to reset. Every registration writes
/// to the Raft log, so an instance that keeps losing its lease mustn't re-register in a tight loop.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// Reasons are truncated to this many characters, since the registry wouldn't store more.
const REASON_LENGTH_MAX: usize = 512;

/// An instance with its lease and its desired status.
pub(crate) struct RegisteredInstance {
    pub(crate) client: Arc<ClientInner>,
    pub(crate) lease: Arc<Lease>,
    /// Template for the next registration, which also holds the desired status.
    template: Mutex<wire::RegisterRequest>,
    /// Why the instance isn't ready. May be empty.
    reason: Mutex<String>,
    /// Held while registering, so that `stop_registering` can wait for the attempt to finish.
    registering: AsyncMutex<()>,
    /// The sequence number of the last status change.
    status_sequence: AtomicU32,
}

impl RegisteredInstance {
    pub(crate) fn new(
        client: Arc<ClientInner>,
        lease: Arc<Lease>,
        request: wire::RegisterRequest,
    ) -> Self {
        Self {
            client,
            lease,
            template: Mutex::new(request),
            reason: Mutex::default(),
            registering: AsyncMutex::new(()),
            status_sequence: AtomicU32::new(0),
        }
    }

    /// Sets the status to send in subsequent registrations and status updates. Has no effect once
    /// the instance is draining.
    pub(crate) fn set_desired_status(&self, status: InstanceStatus, reason: &str) {
        let mut template = self.template();
        if instance_status(&template) == InstanceStatus::Draining {
            return;
        }

        *self.reason.lock() = reason.chars().take(REASON_LENGTH_MAX).collect();
        if let Some(instance) = &mut template.instance {
            instance.status = status.into();
        }
    }

    /// Prevents further registrations. If a registration is in progress, waits for it to finish so
    /// that the resulting lease can be released.
    pub(crate) async fn stop_registering(&self) {
        self.set_desired_status(InstanceStatus::Draining, "it is shutting down");
        // An in-progress registration holds the lock for at most `DEFAULT_TIMEOUT`.
        let _ = timeout(DEFAULT_TIMEOUT, self.registering.lock()).await;
    }

    fn desired_status(&self) -> InstanceStatus {
        instance_status(&self.template())
    }

    fn template(&self) -> MutexGuard<'_, wire::RegisterRequest> {
        self.template.lock()
    }

    /// Registers the instance, retrying transient errors for up to `limit`.
    pub(crate) async fn register_with_timeout(&self, limit: Duration) -> Result<(), Error> {
        let started = Instant::now();
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut has_warned = false;
        loop {
            let remaining = limit.saturating_sub(started.elapsed());
            let Err(error) = self.register(remaining.min(DEFAULT_TIMEOUT)).await else {
                return Ok(());
            };

            let wait = backoff.next(&mut rand::rng());
            // A conflict means that another attempt overtook this one.
            let can_retry = error.is_transient() || matches!(error, Error::Conflict(_));
            if !can_retry || wait >= limit.saturating_sub(started.elapsed()) {
                return Err(error);
            }

            if !has_warned {
                has_warned = true;
                let service = &self.lease.key.service;
                tracing::warn!(%service, %error, "failed to register; retrying until the registry is available");
            }
            sleep(wait).await;
        }
    }

    /// Makes one registration request, replacing any existing lease.
    async fn register(&self, total_timeout: Duration) -> Result<(), Error> {
        let registering = self.registering.lock().await;
        if self.desired_status() == InstanceStatus::Draining {
            return Err(Error::Closed);
        }

        let mut registered_status = InstanceStatus::default();
        let replicas = self.client.replicas();
        let call = replicas.call("Register", Retry::Idempotent, total_timeout, |channel| {
            let mut request = self.build_request();
            registered_status = instance_status(&request);
            async move {
                request.started_at_revision = fetch_revision(channel.clone()).await?;

                let expected_cluster = request.cluster_id;
                let response = RegistrationClient::new(channel).register(request).await?;
                let actual_cluster = response.get_ref().cluster_id;
                if expected_cluster == NO_CLUSTER || expected_cluster == actual_cluster {
                    Ok(response)
                } else {
                    Err(Status::unavailable(
                        "the replica belongs to another cluster",
                    ))
                }
            }
        });
        self.accept_lease(&call.await?)?;
        drop(registering);

        // The desired status may have changed while there was no lease to update.
        let desired_status = self.desired_status();
        // `RegisterRequest` has no reason field, so a reason needs a separate status update.
        if desired_status != registered_status || !self.reason.lock().is_empty() {
            self.send_status(total_timeout).await?;
        }
        Ok(())
    }

    fn build_request(&self) -> wire::RegisterRequest {
        let template = self.template().clone();
        let leases = self.client.leases();
        wire::RegisterRequest {
            cluster_id: leases.cluster(),
            first_lease: self.lease.first_number(),
            known_route: leases.known_route(&template.service),
            ..template
        }
    }

    /// Stores a granted lease and starts its keepalives.
    fn accept_lease(&self, response: &wire::RegisterResponse) -> Result<(), Error> {
        let malformed = |what: &str| Error::Malformed(format!("registration: {what}"));
        let interval = response
            .keepalive_interval
            .as_ref()
            .and_then(trimtab_proto::duration::parse)
            .ok_or_else(|| malformed("missing keepalive interval"))?;
        if response.lease == NO_LEASE {
            return Err(malformed("lease number is 0"));
        }

        let leases = self.client.leases();
        let key = &self.lease.key;
        leases.set_cluster(response.cluster_id);
        leases.mark_route_reported(&key.service, response.cluster_id);
        self.lease.store_grant(response.lease, interval);
        leases.changed.notify_one();

        tracing::info!(
            service = %key.service, instance = %key.instance_id,
            revision = response.revision, "registered"
        );
        Ok(())
    }

    /// Sends the desired status. Returns the revision, or `None` if the lease is lost.
    pub(crate) async fn send_status(&self, total_timeout: Duration) -> Result<Option<u64>, Error> {
        let Some(lease) = self.lease.reference() else {
            return Ok(None);
        };

        // Take the sequence number before reading the status. If two updates race, this order
        // ensures that the update with the higher number never carries an outdated status.
        let sequence = self.status_sequence.fetch_add(1, Ordering::AcqRel) + 1;
        let status = self.desired_status();

        let lease_number = lease.lease;
        let request = wire::SetStatusRequest {
            lease: Some(lease),
            status: status.into(),
            reason: self.reason.lock().clone(),
            cluster_id: self.client.leases().cluster(),
            sequence,
        };
        let replicas = self.client.replicas();
        let call = replicas.call("SetStatus", Retry::Idempotent, total_timeout, |channel| {
            let request = request.clone();
            async move { RegistrationClient::new(channel).set_status(request).await }
        });

        match call.await {
            Ok(response) => Ok(Some(response.revision)),
            Err(Error::NotFound(_)) => {
                self.lease.mark_lost(lease_number);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Re-registers whenever the lease is lost, until `stop` is canceled.
    pub(crate) async fn keep_registered(self: Arc<Self>, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.replace_lost_leases() => {}
        }
    }

    async fn replace_lost_leases(&self) {
        let service = &self.lease.key.service;
        let instance = &self.lease.key.instance_id;
        let mut last_registration = Some(Instant::now());
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);

        loop {
            self.lease.lost.notified().await;
            if self.desired_status() == InstanceStatus::Draining {
                return;
            }
            tracing::warn!(%service, %instance, "lease lost; re-registering");

            let registered_at = last_registration.take();
            if registered_at.is_some_and(|at| at.elapsed() >= STABLE_AFTER) {
                backoff.reset();
            }
            let wait = backoff.next(&mut rand::rng());
            sleep(wait).await;

            match self.register_with_timeout(NO_TIMEOUT).await {
                Ok(()) => last_registration = Some(Instant::now()),
                Err(Error::Closed) => return,
                // The group is being torn down, and this instance missed the shutdown request. All
                // other rejections are retried.
                Err(Error::Rejected(rejection))
                    if rejection.details.reason == Some(Reason::GroupRetiring) =>
                {
                    tracing::warn!(
                        %service, %instance, reason = %rejection,
                        "the registry requested a shutdown"
                    );
                    self.lease.shutdown_requested.send_replace(true);
                    return;
                }
                Err(error) => {
                    tracing::error!(%service, %instance, %error, "failed to re-register; retrying");
                    // Wake the next iteration of this loop to retry.
                    self.lease.lost.notify_one();
                }
            }
        }
    }
}

/// Reads the registry's current revision. A registration includes this revision so that the
/// registry can reject the request if it arrives late.
async fn fetch_revision(channel: ReplicaChannel) -> Result<Option<u64>, Status> {
    let mut routing = RoutingClient::new(channel);
    let request = wire::GetRevisionRequest { low_priority: true };
    match routing.get_revision(request).await {
        Ok(response) => Ok(Some(response.get_ref().revision)),
        // The revision is only a safeguard against delayed requests, so register without it if the
        // registry rejects the read.
        Err(status) => match status.code() {
            Code::PermissionDenied | Code::ResourceExhausted | Code::Unimplemented => Ok(None),
            _ => Err(status),
        },
    }
}

fn instance_status(request: &wire::RegisterRequest) -> InstanceStatus {
    let instance = request.instance.as_ref();
    instance.map(wire::Instance::status).unwrap_or_default()
}
