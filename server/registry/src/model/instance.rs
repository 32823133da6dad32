//! An instance: one process of one release of a service.

pub(crate) mod shared_attributes;

use std::fmt;
use std::hash::{Hash, Hasher};
use std::num::{NonZeroU16, NonZeroU32};

use crate::model::instance::shared_attributes::{Attributes, SharedAttributes};
use crate::model::name::{Address, GroupName, InstanceId, ServiceName, TlsIdentity, Zone};
use crate::model::printable::quoted;
use crate::model::revision::Revision;
use crate::model::source::{Origin, SourceName};
use crate::model::text::{Identity, Reason};
use crate::model::timestamp::Timestamp;
use crate::model::validation_error::Invalid;

pub use crate::model::metadata::{
    METADATA_BYTES_MAX, METADATA_KEY_BYTES_MAX, METADATA_PAIRS_MAX, METADATA_VALUE_BYTES_MAX,
    Metadata, Protocol,
};

/// The largest capacity.
pub const CAPACITY_MAX: u32 = 10_000;
/// The capacity of an instance that registers without a capacity.
pub const CAPACITY_DEFAULT: u16 = 100;
/// The shortest TTL, in milliseconds. An instance must keep its lease when its replica hangs. It
/// then misses one keepalive (a third of the TTL), waits one second for the answer, and sends the
/// keepalive to another replica.
pub const TTL_MS_MIN: u64 = 3_000;
/// The longest TTL, in milliseconds.
pub const TTL_MS_MAX: u64 = 600_000;
/// The TTL of an instance that registers without a TTL, in milliseconds.
pub const TTL_MS_DEFAULT: u64 = 15_000;

/// The status of an instance, as callers see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Status {
    /// Registered, not yet able to serve.
    Starting,
    /// Serving.
    Ready,
    /// The instance may be down: its keepalives stopped, their stream broke, or its source cannot
    /// tell whether it runs.
    Suspect,
    /// Finishes its calls and gets no new calls.
    Draining,
}

/// The status that an instance reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DeclaredStatus {
    /// Not yet able to serve.
    Starting,
    /// Able to serve.
    Ready,
    /// About to stop.
    Draining,
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Status::Starting => "STARTING",
            Status::Ready => "READY",
            Status::Suspect => "SUSPECT",
            Status::Draining => "DRAINING",
        })
    }
}

/// The weight of an instance within its group: 1 to [`CAPACITY_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Capacity(NonZeroU16);

impl Capacity {
    /// Checks the range.
    ///
    /// # Errors
    /// Outside of 1 to 10,000.
    pub fn new(capacity: u32) -> Result<Self, Invalid> {
        match u16::try_from(capacity).ok().and_then(NonZeroU16::new) {
            Some(allowed) if capacity <= CAPACITY_MAX => Ok(Self(allowed)),
            _ => Err(Invalid::new("capacity", capacity, "must be 1 to 10,000")),
        }
    }

    /// The capacity as a number.
    pub fn get(self) -> u32 {
        u32::from(self.0.get())
    }
}

impl Default for Capacity {
    fn default() -> Self {
        Self(NonZeroU16::new(CAPACITY_DEFAULT).unwrap_or(NonZeroU16::MIN))
    }
}

/// How long a lease lasts without a keepalive: 3 seconds to 10 minutes, in whole
/// milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ttl(u32);

impl Ttl {
    /// Checks the range.
    ///
    /// # Errors
    /// Outside of 3 seconds to 10 minutes.
    pub fn from_millis(millis: u64) -> Result<Self, Invalid> {
        match u32::try_from(millis) {
            Ok(short) if (TTL_MS_MIN..=TTL_MS_MAX).contains(&millis) => Ok(Self(short)),
            _ => Err(Invalid::new(
                "ttl",
                format_args!("{millis} ms"),
                "must be 3 seconds to 10 minutes",
            )),
        }
    }

    /// The TTL in milliseconds.
    pub fn as_millis(self) -> u64 {
        u64::from(self.0)
    }
}

impl Default for Ttl {
    fn default() -> Self {
        Self(TTL_MS_DEFAULT as u32)
    }
}

/// The registration of an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceSpec {
    /// The instance id, unique within the service.
    pub id: InstanceId,
    /// The group, which is the release that the instance runs.
    pub group: GroupName,
    /// The address that callers connect to.
    pub address: Address,
    /// The failure domain of the instance.
    pub zone: Zone,
    /// The weight of the instance within its group.
    pub capacity: Capacity,
    /// Further attributes for callers.
    pub metadata: Metadata,
    /// Whether the instance can serve.
    pub status: DeclaredStatus,
    /// A random number that identifies the process at the address. All
    /// registrations of the process have the same number. `None`: registrations
    /// with the same instance id count as one process.
    pub process_id: Option<NonZeroU32>,
    /// The first lease of the process, if it lost that lease and registers
    /// again.
    pub first_lease: Option<Revision>,
    /// The identity that the instance's certificate must prove. `None` if the instance serves
    /// plain text.
    pub tls_identity: Option<TlsIdentity>,
    /// Whether the client may end registrations of other services at the same
    /// address. With TLS, a service must connect from the host of the address.
    pub may_take_address: bool,
    /// The identity of the client that registers the instance. Empty without TLS.
    pub registered_by: Identity,
}

/// The part of an [`InstanceSpec`] that differs between instances of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchInstance {
    /// The instance id, unique within the service.
    pub id: InstanceId,
    /// The address that callers connect to.
    pub address: Address,
    /// Whether the instance can serve.
    pub status: DeclaredStatus,
}

impl From<InstanceSpec> for BatchInstance {
    fn from(spec: InstanceSpec) -> Self {
        Self {
            id: spec.id,
            address: spec.address,
            status: spec.status,
        }
    }
}

/// A registered instance: its registration, its lease, and what operators set.
/// Shared by the registry and its views, and never changed in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    pub(crate) id: InstanceId,
    pub(crate) address: Address,
    pub(crate) attributes: Attributes,
    pub(crate) process_id: Option<NonZeroU32>,
    /// The revision at which the process of the instance registered first.
    pub(crate) address_since: Revision,
    /// The revision of the registration. It identifies the lease.
    pub lease: Revision,
    /// The revision at which the instance became SUSPECT; 0 if it is not
    /// SUSPECT. An `Option` would need 16 bytes.
    pub(crate) suspect_since: Revision,
    /// The capacity that an operator set.
    pub capacity_override: Option<Capacity>,
    /// The last status that the instance reported.
    pub(crate) declared_status: DeclaredStatus,
    /// Whether an operator drained the instance.
    pub force_drained: bool,
    /// Whether the instance is synced, and its group is being torn down. Its source cannot stop the
    /// instance, so the instance drains instead.
    pub is_torn_down: bool,
    /// The sequence number of the latest reported status.
    pub(crate) status_sequence: u32,
    /// Since when the instance is not ready, and why. Set while the instance is SUSPECT, or reports
    /// another status than READY.
    pub not_ready: Option<Box<NotReady>>,
}

/// Since when an instance is not ready, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotReady {
    /// The time since which the instance is not ready.
    pub since: Timestamp,
    /// What the instance or its source has reported. May be empty.
    pub reason: Reason,
}

impl Instance {
    /// Creates an instance with the lease `lease`.
    pub(crate) fn new(
        member: BatchInstance,
        (process_id, first_lease): (Option<NonZeroU32>, Option<Revision>),
        attributes: Attributes,
        lease: Revision,
    ) -> Self {
        Self {
            id: member.id,
            address: member.address,
            attributes,
            process_id,
            address_since: first_lease.map_or(lease, |first| first.min(lease)),
            lease,
            suspect_since: Revision(0),
            capacity_override: None,
            declared_status: member.status,
            force_drained: false,
            is_torn_down: false,
            status_sequence: 0,
            not_ready: None,
        }
    }

    /// Updates `not_ready` after a change of the status. Without `reason`, the last one stays.
    pub(crate) fn record_status(&mut self, at: Timestamp, reason: Option<&Reason>) {
        if self.declared_status == DeclaredStatus::Ready && self.suspect_since().is_none() {
            self.not_ready = None;
            return;
        }

        let not_ready = self.not_ready.get_or_insert_with(|| {
            Box::new(NotReady {
                since: at,
                reason: Reason::default(),
            })
        });
        if let Some(reason) = reason {
            not_ready.reason = reason.clone();
        }
    }

    /// The instance id, unique within the service.
    pub fn id(&self) -> &InstanceId {
        &self.id
    }

    /// The group, which is the release that the instance runs.
    pub fn group(&self) -> &GroupName {
        &self.attributes.shared.group
    }

    /// The address that callers connect to.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// The revision at which the process of the instance registered first.
    pub fn address_since(&self) -> Revision {
        self.address_since
    }

    /// Whether callers see no difference between two versions of an instance, status aside.
    pub fn is_same_endpoint_as(&self, other: &Instance) -> bool {
        // A new field that callers can see must be compared here, or deltas will omit its changes.
        let Self {
            id: _,
            address,
            attributes,
            process_id: _,
            address_since: _,
            lease: _,
            suspect_since: _,
            capacity_override: _,
            declared_status: _,
            force_drained: _,
            is_torn_down: _,
            status_sequence: _,
            not_ready: _,
        } = self;
        let SharedAttributes {
            ttl: _,
            capacity: _,
            group,
            zone,
            metadata: _,
            tls_identity,
            may_take_address: _,
            registered_by: _,
            origin: _,
        } = &*attributes.shared;

        group == other.group()
            && address == other.address()
            && zone == other.zone()
            && self.capacity() == other.capacity()
            && self.metadata() == other.metadata()
            && tls_identity.as_ref() == other.tls_identity()
    }

    /// Whether this instance and `other` belong to the same process.
    pub fn is_same_process_as(&self, other: &Instance) -> bool {
        match (self.process_id, other.process_id) {
            (None, None) => self.id == other.id,
            (ours, theirs) => ours == theirs,
        }
    }

    /// See [`InstanceSpec::may_take_address`].
    pub fn may_take_address(&self) -> bool {
        self.attributes.shared.may_take_address
    }

    /// The failure domain of the instance.
    pub fn zone(&self) -> &Zone {
        &self.attributes.shared.zone
    }

    /// Further attributes for callers.
    pub fn metadata(&self) -> Metadata {
        self.attributes.metadata()
    }

    /// A sentence about a problem that the source of the instance has seen, such as a crash loop.
    pub fn problem(&self) -> Option<String> {
        let problem = quoted(self.metadata().get("trimtab.problem")?);
        Some(format!("Kubernetes reports {problem} for {}", self.id))
    }

    /// The length of all keys and values of its metadata together.
    pub(crate) fn metadata_bytes(&self) -> usize {
        self.attributes.shared.metadata.bytes() + self.attributes.own_metadata.bytes()
    }

    /// The identity that the instance's certificate must prove. `None` if the instance serves
    /// plain text.
    pub fn tls_identity(&self) -> Option<&TlsIdentity> {
        self.attributes.shared.tls_identity.as_ref()
    }

    /// The identity of the client that registered the instance. Empty without TLS.
    pub fn registered_by(&self) -> &Identity {
        &self.attributes.shared.registered_by
    }

    /// Where a synced instance comes from. `None`: it has registered itself, and has a lease.
    pub fn origin(&self) -> Option<&Origin> {
        self.attributes.shared.origin.as_deref()
    }

    /// Whether the instance comes from this source.
    pub fn is_from_source(&self, source: &SourceName) -> bool {
        self.origin()
            .is_some_and(|origin| origin.from.source == *source)
    }

    /// The status of the instance, as callers see it.
    pub fn status(&self) -> Status {
        match self.declared_status {
            _ if self.force_drained || self.is_torn_down => Status::Draining,
            DeclaredStatus::Draining => Status::Draining,
            _ if self.suspect_since().is_some() => Status::Suspect,
            DeclaredStatus::Starting => Status::Starting,
            DeclaredStatus::Ready => Status::Ready,
        }
    }

    /// The revision at which the instance became SUSPECT. `None` if it is not
    /// SUSPECT.
    pub fn suspect_since(&self) -> Option<Revision> {
        (self.suspect_since.0 > 0).then_some(self.suspect_since)
    }

    /// The capacity with which the instance registered.
    pub fn declared_capacity(&self) -> Capacity {
        self.attributes.shared.capacity
    }

    /// How long the lease lasts without a keepalive.
    pub fn ttl(&self) -> Ttl {
        self.attributes.shared.ttl
    }

    /// The effective capacity: the one that an operator set, or else the
    /// registered one.
    pub fn capacity(&self) -> u32 {
        self.capacity_override
            .unwrap_or(self.attributes.shared.capacity)
            .get()
    }

    /// The key of the instance's lease.
    pub fn lease_key(&self, service: &ServiceName) -> LeaseKey {
        LeaseKey {
            service: service.clone(),
            instance: self.id.clone(),
            lease: self.lease,
        }
    }
}

/// Identifies one lease of one instance. Clones share their strings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseKey {
    /// The service.
    pub service: ServiceName,
    /// The instance.
    pub instance: InstanceId,
    /// The revision of the registration.
    pub lease: Revision,
}

/// The hash leaves out the service to save time: each registration computes several hashes, and the
/// other fields differ for almost all leases.
impl Hash for LeaseKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.instance.hash(state);
        self.lease.hash(state);
    }
}
