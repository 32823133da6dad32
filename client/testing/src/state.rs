//! The fake registry's in-memory state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tonic::Status;
use trimtab_proto::duration::parse;
use trimtab_proto::v1::{self as wire, InstanceStatus};
use wire::watch_response::Kind as ResponseKind;

use crate::clients::{Caller, Clients, GroupKey, InstanceKey, RegisteredInstance, ReportedLoad};
use crate::fake_service::{FakeInstance, FakeService};

use trimtab_client::Error;

/// Default lease TTL.
const DEFAULT_TTL: Duration = Duration::from_secs(15);

const DEFAULT_CAPACITY: u32 = 100;

/// Load report interval, kept short to speed up tests.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of lagging callers listed in an `Acks` response.
const LAGGARDS_MAX: usize = 100;

/// State shared between the gRPC services and the test's `FakeRegistry` handle.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    state: Mutex<State>,
    /// Incremented whenever the revision changes.
    pub(crate) published: watch::Sender<u64>,
    /// Incremented on every update, including acks, keepalives and load reports.
    pub(crate) changed: watch::Sender<u64>,
}

/// All mutable state, guarded by a single lock.
#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) cluster: u64,
    revision: u64,
    services: BTreeMap<String, FakeService>,
    /// Connected callers, keyed by watch stream ID.
    callers: BTreeMap<u64, Caller>,
    /// The most recently assigned watch stream ID.
    last_stream_id: u64,
    leases: BTreeMap<InstanceKey, Lease>,
    loads: BTreeMap<GroupKey, ReportedLoad>,
    /// Error counts reported by callers.
    instance_errors: BTreeMap<InstanceKey, u64>,
    /// Instances that have been asked to shut down.
    retiring: BTreeSet<InstanceKey>,
    /// If set, registrations are rejected with this reason.
    pub(crate) rejection: Option<String>,
    rejected_registrations: u64,
    pub(crate) keepalive_interval: Option<Duration>,
}

#[derive(Debug)]
struct Lease {
    number: u64,
    ttl: Duration,
    keepalives: u64,
}

// === impl Shared ===

impl Shared {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Applies `change` to the state and wakes any waiting tasks.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let previous_revision = state.revision;
        let result = change(&mut state);
        let has_new_revision = state.revision != previous_revision;
        drop(state);

        if has_new_revision {
            self.published.send_modify(|count| *count += 1);
        }
        self.changed.send_modify(|count| *count += 1);
        result
    }
}

// === impl State: services ===

impl State {
    pub(crate) fn service(&self, name: &str) -> Option<&FakeService> {
        self.services.get(name)
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = &FakeService> {
        self.services.values()
    }

    pub(crate) fn publish(&mut self, service: FakeService) -> Result<u64, Error> {
        let revision = self.revision + 1;
        let name = service.name().to_owned();
        let service = service.with_revision(revision, self.services.get(&name))?;
        self.services.insert(name, service);
        self.revision = revision;
        Ok(revision)
    }

    pub(crate) fn remove(&mut self, service: &str) -> u64 {
        if self.services.remove(service).is_some() {
            self.revision += 1;
        }
        self.revision
    }

    /// Resets the state to that of a newly bootstrapped cluster.
    pub(crate) fn recreate_cluster(&mut self, cluster: u64) {
        *self = Self {
            cluster,
            last_stream_id: self.last_stream_id,
            ..Self::default()
        };
    }

    pub(crate) fn view_response(&self, service: &str) -> ResponseKind {
        match self.services.get(service) {
            Some(service) => ResponseKind::View(service.encode_view()),
            None => ResponseKind::Absent(wire::Absent {
                service: service.to_owned(),
                revision: self.revision,
            }),
        }
    }

    fn change(&mut self, service: &str, change: impl FnOnce(&mut FakeService)) -> u64 {
        let before = self.services.get(service).cloned();
        let mut changed = before.unwrap_or_else(|| FakeService::new(service));
        change(&mut changed);
        // Can't fail: the only weight change an instance causes is giving the first group 100%.
        let _ = self.publish(changed);
        self.revision
    }
}

// === impl State: callers ===

impl State {
    pub(crate) fn add_caller(&mut self, hello: wire::Hello) -> (u64, wire::Welcome) {
        self.last_stream_id += 1;
        let caller = Caller {
            id: hello.caller_id,
            name: hello.name,
            part_of: hello.part_of,
            zone: hello.zone,
            services: BTreeMap::new(),
        };
        self.callers.insert(self.last_stream_id, caller);

        let welcome = wire::Welcome {
            replica_id: 1,
            report_interval: REPORT_INTERVAL.try_into().ok(),
            cluster_id: self.cluster,
            ..wire::Welcome::default()
        };
        (self.last_stream_id, welcome)
    }

    pub(crate) fn subscribe_caller(&mut self, stream_id: u64, service: &str) {
        if let Some(caller) = self.callers.get_mut(&stream_id) {
            caller.services.entry(service.to_owned()).or_default();
        }
    }

    pub(crate) fn unsubscribe_caller(&mut self, stream_id: u64, service: &str) {
        if let Some(caller) = self.callers.get_mut(&stream_id) {
            caller.services.remove(service);
        }
    }

    pub(crate) fn record_ack(&mut self, stream_id: u64, ack: &wire::Ack) {
        let caller = self.callers.get_mut(&stream_id);
        if let Some(confirmed) = caller.and_then(|caller| caller.services.get_mut(&ack.service)) {
            *confirmed = ack.revision.max(*confirmed);
        }
    }

    pub(crate) fn record_load_reports(&mut self, reports: wire::LoadReports) {
        for report in reports.loads {
            for load in &report.instances {
                let instance = InstanceKey::new(&report.service, &load.instance_id);
                let errors = self.instance_errors.entry(instance).or_default();
                *errors = errors.saturating_add(load.errors);
            }

            let load = self
                .loads
                .entry(GroupKey::new(&report.service, &report.group))
                .or_default();
            let latency = report.latency_total.as_ref().and_then(parse);
            load.requests = load.requests.saturating_add(report.requests);
            load.errors = load.errors.saturating_add(report.errors);
            load.client_errors = load.client_errors.saturating_add(report.client_errors);
            load.unreachable = load.unreachable.saturating_add(report.unreachable);
            load.latency_total = load
                .latency_total
                .saturating_add(latency.unwrap_or_default());
        }
    }

    pub(crate) fn remove_caller(&mut self, stream_id: u64) {
        self.callers.remove(&stream_id);
    }

    /// Returns how many callers have acknowledged a revision of these services.
    pub(crate) fn progress(&self, services: &[String], revision: u64) -> wire::AcksResponse {
        let mut progress = wire::AcksResponse::default();
        for caller in self.callers.values() {
            for service in services {
                let Some(confirmed) = caller.services.get(service) else {
                    continue;
                };
                progress.callers += 1;
                if *confirmed >= revision {
                    progress.confirmed += 1;
                } else if progress.laggards.len() < LAGGARDS_MAX {
                    progress.laggards.push(wire::Laggard {
                        caller_id: caller.id.clone(),
                        name: caller.name.clone(),
                        replica_id: 1,
                        service: service.clone(),
                        revision: *confirmed,
                        kind: String::new(),
                        profile: None,
                    });
                }
            }
        }

        progress.complete = progress.confirmed == progress.callers;
        progress
    }
}

/// Returns a new instance's status, treating anything other than `Starting` as `Ready`.
fn initial_status(status: InstanceStatus) -> InstanceStatus {
    match status {
        InstanceStatus::Starting => InstanceStatus::Starting,
        _ => InstanceStatus::Ready,
    }
}

// === impl State: instances ===

impl State {
    pub(crate) fn register(
        &mut self,
        request: wire::RegisterRequest,
    ) -> Result<wire::RegisterResponse, Status> {
        if let Some(reason) = &self.rejection {
            self.rejected_registrations += 1;
            return Err(Status::failed_precondition(reason.clone()));
        }

        let requested = request.instance.unwrap_or_default();
        if request.service.is_empty() || requested.id.is_empty() || requested.group.is_empty() {
            return Err(Status::invalid_argument(
                "service, instance.id and instance.group are required",
            ));
        }

        let ttl = request.ttl.as_ref().and_then(parse).unwrap_or(DEFAULT_TTL);
        let instance = FakeInstance {
            id: requested.id.clone(),
            group: requested.group.clone(),
            status: initial_status(requested.status()),
            address: requested.address,
            zone: requested.zone,
            capacity: if requested.capacity == 0 {
                DEFAULT_CAPACITY
            } else {
                requested.capacity
            },
            metadata: requested.metadata,
        };

        let revision = self.change(&request.service, |service| {
            service.insert_instance(instance);
            service.activate_first_group(&requested.id);
        });

        let lease = Lease {
            number: revision,
            ttl,
            keepalives: 0,
        };
        self.leases
            .insert(InstanceKey::new(&request.service, &requested.id), lease);

        let interval = self.keepalive_interval.unwrap_or(ttl / 3);
        Ok(wire::RegisterResponse {
            revision,
            lease: revision,
            ttl: ttl.try_into().ok(),
            keepalive_interval: interval.try_into().ok(),
            cluster_id: self.cluster,
        })
    }

    pub(crate) fn renew(&mut self, request: wire::KeepaliveRequest) -> wire::KeepaliveResponse {
        let mut response = wire::KeepaliveResponse {
            cluster_id: self.cluster,
            ..wire::KeepaliveResponse::default()
        };
        for reference in request.leases {
            let key = InstanceKey::new(&reference.service, &reference.instance_id);
            let lease = self.leases.get_mut(&key);
            match lease.filter(|lease| lease.number == reference.lease) {
                None => response.lost.push(reference),
                Some(lease) => {
                    lease.keepalives += 1;
                    if self.retiring.contains(&key) {
                        response.retire.push(reference);
                    }
                }
            }
        }
        response
    }

    pub(crate) fn set_status(
        &mut self,
        request: &wire::SetStatusRequest,
    ) -> Result<wire::SetStatusResponse, Status> {
        let InstanceKey { service, id } = self.lease_holder(request.lease.as_ref())?;
        let status = match request.status() {
            status @ (InstanceStatus::Starting
            | InstanceStatus::Ready
            | InstanceStatus::Draining) => status,
            other => {
                return Err(Status::invalid_argument(format!(
                    "invalid status {other:?}: expected STARTING, READY or DRAINING"
                )));
            }
        };

        let revision = self.change(&service, |service| {
            service.set_status(&id, status);
            service.activate_first_group(&id);
        });
        Ok(wire::SetStatusResponse { revision })
    }

    pub(crate) fn deregister(&mut self, request: &wire::DeregisterRequest) -> u64 {
        match self.lease_holder(request.lease.as_ref()) {
            Ok(InstanceKey { service, id }) => self.expire(&service, &id),
            Err(_) => self.revision,
        }
    }

    /// Removes an instance and its lease.
    pub(crate) fn expire(&mut self, service: &str, id: &str) -> u64 {
        let key = InstanceKey::new(service, id);
        self.leases.remove(&key);
        self.retiring.remove(&key);
        self.change(service, |service| {
            service.remove_instance(id);
        })
    }

    pub(crate) fn retire(&mut self, service: &str, id: &str) {
        self.retiring.insert(InstanceKey::new(service, id));
    }

    /// Returns the instance that holds `lease`.
    fn lease_holder(&self, lease: Option<&wire::LeaseRef>) -> Result<InstanceKey, Status> {
        let lease = lease.ok_or_else(|| Status::invalid_argument("lease is required"))?;
        let key = InstanceKey::new(&lease.service, &lease.instance_id);
        let number = self.leases.get(&key).map(|lease| lease.number);
        if number == Some(lease.lease) {
            return Ok(key);
        }
        Err(Status::not_found(format!(
            "lease {} not found for instance {} of {}",
            lease.lease, lease.instance_id, lease.service
        )))
    }
}

// === impl State: assertions ===

impl State {
    pub(crate) fn clients(&self) -> Clients {
        let registrations = self.leases.iter().filter_map(|(key, lease)| {
            let InstanceKey { service, id } = key;
            let mut instances = self.services.get(service)?.instances();
            let instance = instances.find(|instance| instance.id == *id)?;
            Some(RegisteredInstance {
                service: service.clone(),
                instance: instance.to_wire(),
                ttl: lease.ttl,
                keepalives: lease.keepalives,
            })
        });
        Clients {
            rejected_registrations: self.rejected_registrations,
            callers: self.callers.values().cloned().collect(),
            registrations: registrations.collect(),
            loads: self.loads.clone(),
            instance_errors: self.instance_errors.clone(),
        }
    }
}
