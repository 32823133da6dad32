//! The requests of an instance: register, keepalive, status and deregister.

use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use tracing::warn;
use trimtab_registry::command::{
    AdjustInstance, Adjustment, Change, KnownRoute, Register, RegisterBatch, SetStatus,
};
use trimtab_registry::drain::Drain;
use trimtab_registry::instance::{self, DeclaredStatus, Instance, LeaseKey};
use trimtab_registry::name::{InstanceId, ServiceName};
use trimtab_registry::revision::Revision;
use trimtab_registry::text::{Actor, Author, Reason};
use trimtab_registry::timestamp::Timestamp;

use super::bridge::{Bridge, Forward};
use super::instance_info::{InstanceInfo, InstanceStatus};
use super::mapping::{self, is_eureka_instance};
use super::settings::{ServicePattern, any_matches};
use super::warmup::Warmup;
use crate::api::Components;
use crate::auth::access::Subject;
use crate::auth::client_connection::ClientConnection;
use crate::errors::from_invalid;
use crate::instances::writer::{InstanceWriter, Reregistration};
use crate::wall_clock;

/// The reason that the history shows for a drain by Eureka's API. No decision depends on this text.
const DRAIN_REASON: &str = "its status was set by Eureka's API";

/// Of two guessed routes, the one with the earlier time wins. This delay of several centuries is
/// added to the time of a client without TLS, so that its guess loses against any client with TLS.
const PLAINTEXT_OFFSET: Duration = Duration::from_millis(1 << 44);

#[derive(Debug)]
pub(super) struct Registrar {
    pub(super) components: Components,
    pub(super) plaintext: Vec<ServicePattern>,
    pub(super) warmup: Arc<Warmup>,
    pub(super) bridge: Option<Arc<Bridge>>,
}

/// A request about one instance, of a service that its client may read.
pub(super) struct Target<'a> {
    registrar: &'a Registrar,
    client: &'a ClientConnection,
    service: ServiceName,
    id: InstanceId,
    original_id: &'a str,
}

impl Registrar {
    pub(super) fn target<'a>(
        &'a self,
        client: &'a ClientConnection,
        app: &str,
        original_id: &'a str,
    ) -> Result<Target<'a>, Status> {
        let service = mapping::service(app).map_err(from_invalid)?;
        let id = mapping::instance_id(original_id).map_err(from_invalid)?;
        let target = Target {
            registrar: self,
            client,
            service,
            id,
            original_id,
        };
        if target.is_plaintext() && !any_matches(&self.plaintext, &target.service) {
            return Err(target.permission_denied("--eureka-plaintext does not name this service"));
        }
        Ok(target)
    }
}

impl Target<'_> {
    /// Registers the instance. A client also sends each new status in this way.
    pub(super) async fn register(&self, info: &InstanceInfo) -> Result<(), Status> {
        let components = self.components();
        self.client.require_service(&self.service)?;
        let mut command = mapping::to_command(info).map_err(from_invalid)?;
        components.cluster.raft.check_capacity(1)?;
        components.cluster.raft.read_barrier().await?;

        let before = self.stored_instance();
        self.check_conflicts(&command, before.as_deref())?;
        if let Some(keys) = command.instance.metadata.get(mapping::DROPPED_KEY) {
            warn!(service = %self.service, instance = %self.id, keys, "dropped invalid metadata of a Eureka instance");
        }

        let stored = before
            .as_ref()
            .map(|before| mapping::to_info(&self.service, before));
        let times = |info: &InstanceInfo| (info.last_updated_timestamp, info.last_dirty_timestamp);
        let is_stale = stored
            .as_ref()
            .is_some_and(|stored| times(stored) > times(info));
        let is_same_process = stored
            .as_ref()
            .is_some_and(|stored| stored.last_updated_timestamp == info.last_updated_timestamp);

        // An outdated request is ignored in two cases: a replica that hung delivers it late, or a
        // process reports DOWN after its successor has registered. Applying it would overwrite the
        // newer state.
        if is_stale && (is_same_process || is_down(info.status)) {
            return Ok(());
        }

        // A process that reports DOWN keeps its lease, and only its status is set below. Any other
        // request registers the instance again.
        let same_process = if is_same_process { before } else { None };
        let lease = match &same_process {
            Some(before) if is_down(info.status) => before.lease,
            _ => {
                command.instance.first_lease =
                    same_process.as_ref().map(|before| before.address_since());
                command.known_route = self.guess_route(&command, info).map(Box::new);
                self.grant_lease(command).await?
            }
        };

        if is_down(info.status) {
            self.declare_draining(lease).await?;
        }

        self.clear_previous_drain(info).await?;
        self.forward(Forward::Change);
        Ok(())
    }

    async fn declare_draining(&self, lease: Revision) -> Result<(), Status> {
        let lease = LeaseKey {
            service: self.service.clone(),
            instance: self.id.clone(),
            lease,
        };
        let status = SetStatus {
            lease,
            status: DeclaredStatus::Draining,
            reason: Reason::shortened("the application reports that it is not UP"),
            sequence: 0,
            at: wall_clock::now(),
        };
        self.writer().set_status(status).await?;
        Ok(())
    }

    /// Renews the lease. NOT_FOUND makes the client register again at once.
    pub(super) async fn renew(
        &self,
        status: InstanceStatus,
        last_dirty_timestamp: i64,
    ) -> Result<(), Status> {
        let components = self.components();
        self.client.require_service(&self.service)?;
        components.cluster.require_caught_up()?;

        let Some(instance) = self.stored_instance() else {
            self.registrar.warmup.record_existing_client();
            return Err(self.not_found());
        };
        self.check_owner(&instance)?;

        let stored = mapping::to_info(&self.service, &instance);

        // The client must register again if it has changes that the registry lacks, which a newer
        // timestamp shows. A report of DOWN does not store its timestamp, so the timestamps are not
        // compared while the instance stays down.
        let stays_down = is_down(status) && instance.status() == instance::Status::Draining;
        let is_up_again = status == InstanceStatus::Up && stored.status == InstanceStatus::Down;
        if is_up_again || (!stays_down && last_dirty_timestamp > stored.last_dirty_timestamp) {
            return Err(self.not_found());
        }

        let lost = components
            .instances
            .keepalives
            .renew(
                &components.cluster.raft,
                vec![instance.lease_key(&self.service)],
            )
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        if !lost.is_empty() {
            return Err(self.not_found());
        }

        self.forward(Forward::Keepalive);
        Ok(())
    }

    pub(super) async fn deregister(&self) -> Result<(), Status> {
        let lease = self.instance_to_change().await?.lease_key(&self.service);
        self.writer().deregister(lease, None).await?;
        self.forward(Forward::Change);
        if self.drain().is_some_and(|drain| drain.process.is_some()) {
            self.adjust(Adjustment::Undrain, DRAIN_REASON).await?;
        }
        Ok(())
    }

    /// Drains the instance, or ends that drain. An operator's drain stays.
    pub(super) async fn set_drained(&self, is_drained: bool) -> Result<(), Status> {
        let instance = self.instance_to_change().await?;
        let process = mapping::to_info(&self.service, &instance).last_updated_timestamp;

        match (self.drain(), is_drained) {
            (None, true) => {
                self.adjust(Adjustment::DrainProcess(process), DRAIN_REASON)
                    .await?
            }
            (Some(drain), false) if drain.process.is_some() => {
                self.adjust(Adjustment::Undrain, DRAIN_REASON).await?
            }
            (Some(_), false) => {
                let service = &self.service;
                let id = &self.id;
                return Err(Status::failed_precondition(format!(
                    "an operator has drained this instance. To end that: trimtab instance undrain {service} {id}"
                )));
            }
            (None, false) | (Some(_), true) => {}
        }

        self.forward(Forward::Change);
        Ok(())
    }

    /// The entry of the instance, even if the instance gets no calls.
    pub(super) fn get(&self) -> Result<InstanceInfo, Status> {
        self.components().cluster.require_caught_up()?;
        let instance = self
            .stored_instance()
            .filter(|instance| is_eureka_instance(instance))
            .ok_or_else(|| self.not_found())?;

        let overridden = if instance.force_drained {
            InstanceStatus::OutOfService
        } else {
            InstanceStatus::Unknown
        };
        Ok(InstanceInfo {
            overridden_status: Some(overridden),
            ..mapping::to_info(&self.service, &instance)
        })
    }

    /// Refuses a registration that would replace an instance that is not the client's own.
    fn check_conflicts(&self, command: &Register, before: Option<&Instance>) -> Result<(), Status> {
        // A client with a certificate may replace an instance that registered without TLS.
        // Otherwise anybody could block an id by registering it first.
        if let Some(before) = before
            && (self.client.identity().is_none() || !is_plaintext_registration(before))
        {
            self.check_owner(before)?;
        }

        // The registry removes an instance whose address another one registers. A client without
        // TLS must not be able to remove an instance with a certificate in that way.
        let takes_address = |other: &Arc<Instance>| {
            *other.address() == command.instance.address && !is_plaintext_registration(other)
        };
        if self.is_plaintext()
            && self
                .components()
                .cluster
                .raft
                .registry()
                .service(&self.service)
                .is_some_and(|service| service.instances().any(takes_address))
        {
            return Err(self.permission_denied("an instance with a certificate has this address"));
        }
        Ok(())
    }

    async fn grant_lease(&self, mut first: Register) -> Result<Revision, Status> {
        first.at = wall_clock::now();
        let again = if self.registrar.warmup.is_active(self.components()) {
            Reregistration::AfterLostData
        } else {
            Reregistration::ForEachStatus
        };
        let batch = RegisterBatch {
            first,
            others: Vec::new(),
        };
        Ok(self.writer().register(batch, again).await?.lease)
    }

    /// Guesses the route of a cluster that has lost its data. Eureka's clients cannot report the
    /// route, so each proposes its own group with its start time, and the oldest release wins.
    fn guess_route(&self, command: &Register, info: &InstanceInfo) -> Option<KnownRoute> {
        let registry = self.components().cluster.raft.registry();
        let mut others = registry
            .service(&self.service)
            .into_iter()
            .flat_map(|service| service.instances());
        let can_guess = self.registrar.warmup.is_active(self.components())
            && info.status == InstanceStatus::Up
            && (!self.is_plaintext() || others.all(|other| is_plaintext_registration(other)));

        // The earlier of the two timestamps is taken as the start, because Spring sets
        // `lastDirtyTimestamp` to the present before it registers again.
        let times = [info.last_updated_timestamp, info.last_dirty_timestamp]
            .into_iter()
            .filter(|millis| *millis > 0)
            .map(|millis| Timestamp::from_millis(millis.unsigned_abs()));
        let started = times.min().unwrap_or_else(wall_clock::now);
        let delay = if self.is_plaintext() {
            PLAINTEXT_OFFSET
        } else {
            Duration::ZERO
        };
        let latest = Timestamp::UNIX_EPOCH.saturating_add(PLAINTEXT_OFFSET);
        let since = started.min(latest).saturating_add(delay);
        can_guess.then(|| KnownRoute::guess(command.instance.group.clone(), since))
    }

    /// Ends a drain that was set for an earlier process, as Eureka does. Otherwise a rolling
    /// restart would leave all instances drained.
    ///
    /// A client without timestamps registers only at its start or after a lost
    /// lease, so each of its registrations counts as a new process.
    async fn clear_previous_drain(&self, info: &InstanceInfo) -> Result<(), Status> {
        let process = info.last_updated_timestamp;
        match self.drain().and_then(|drain| drain.process) {
            Some(drained) if process == 0 || process != drained => {
                self.adjust(Adjustment::Undrain, "a new process has registered")
                    .await
            }
            _ => Ok(()),
        }
    }

    fn drain(&self) -> Option<Drain> {
        let registry = self.components().cluster.raft.registry();
        let (_, drain) = registry
            .service(&self.service)?
            .drains()
            .find(|(id, _)| **id == self.id)?;
        Some(drain.clone())
    }

    async fn adjust(&self, adjustment: Adjustment, reason: &str) -> Result<(), Status> {
        let change = Change {
            author: Author {
                actor: Actor::parse(&self.client.address.ip().to_string()).map_err(from_invalid)?,
                identity: self.client.authenticated_identity()?,
            },
            reason: Reason::parse(reason).map_err(from_invalid)?,
            at: wall_clock::now(),
            // Even the last ready instance may be drained, because it could report DOWN as well.
            force: true,
            ..Change::default()
        };
        let command = AdjustInstance {
            service: self.service.clone(),
            instance: self.id.clone(),
            adjustment,
            expected: None,
            change,
        };
        self.writer().adjust(command).await
    }

    /// The current instance, if it is the one that the client means.
    async fn instance_to_change(&self) -> Result<Arc<Instance>, Status> {
        self.client.require_service(&self.service)?;
        self.components().cluster.raft.read_barrier().await?;
        let instance = self.stored_instance().ok_or_else(|| self.not_found())?;
        self.check_owner(&instance)?;
        Ok(instance)
    }

    fn check_owner(&self, instance: &Instance) -> Result<(), Status> {
        if self.is_plaintext() && !is_plaintext_registration(instance) {
            return Err(self.permission_denied("the instance has registered with a certificate"));
        }
        if !is_eureka_instance(instance) || mapping::original_id(instance) != self.original_id {
            let service = &self.service;
            let id = &self.id;
            return Err(Status::failed_precondition(format!(
                "another instance of {service} has the id {id}. Set eureka.instance.instance-id"
            )));
        }
        Ok(())
    }

    fn writer(&self) -> InstanceWriter<'_> {
        self.components().writer(self.client)
    }

    fn stored_instance(&self) -> Option<Arc<Instance>> {
        self.components()
            .cluster
            .raft
            .registry()
            .service(&self.service)?
            .instance(&self.id)
            .cloned()
    }

    fn forward(&self, kind: Forward) {
        if let Some(bridge) = &self.registrar.bridge {
            bridge.forward(kind, &self.service, self.original_id);
        }
    }

    fn components(&self) -> &Components {
        &self.registrar.components
    }

    fn is_plaintext(&self) -> bool {
        self.client.subject == Subject::EurekaPlaintext
    }

    fn permission_denied(&self, reason: &str) -> Status {
        let service = self.service.as_str();
        let message = format!(
            "this request for {service} needs TLS, because {reason}. To make a certificate: trimtab cert issue service/{service} --pkcs12 --out DIR"
        );
        self.client.deny("Registration", Some(service), message)
    }

    fn not_found(&self) -> Status {
        Status::not_found(format!(
            "instance {} of {} is not registered, or has changed",
            self.id, self.service
        ))
    }
}

fn is_down(status: InstanceStatus) -> bool {
    !matches!(status, InstanceStatus::Up | InstanceStatus::Starting)
}

fn is_plaintext_registration(instance: &Instance) -> bool {
    instance.registered_by().as_str().is_empty()
        && instance.origin().is_none()
        && is_eureka_instance(instance)
}
