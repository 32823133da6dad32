//! Converts instances and leases.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use trimtab_proto::v1::{self, InstanceStatus};
use trimtab_registry::command::{Register, SetStatus};
use trimtab_registry::instance::{
    Capacity, DeclaredStatus, Instance, InstanceSpec, LeaseKey, Metadata, Status, Ttl,
};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, TlsIdentity, Zone};
use trimtab_registry::rejection::Invalid;
use trimtab_registry::revision::Revision;
use trimtab_registry::text::{Identity, Reason};
use trimtab_registry::timestamp::Timestamp;

use super::route::parse_reported_route;

pub(crate) fn instance(instance: &Instance) -> v1::Instance {
    let metadata: BTreeMap<String, String> = instance
        .metadata()
        .iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    v1::Instance {
        id: instance.id().to_string(),
        group: instance.group().to_string(),
        address: instance.address().to_string(),
        zone: instance.zone().to_string(),
        capacity: instance.capacity(),
        metadata,
        status: status(instance.status()).into(),
        tls_identity: instance
            .tls_identity()
            .map(TlsIdentity::to_string)
            .unwrap_or_default(),
    }
}

pub(crate) fn status(status: Status) -> InstanceStatus {
    match status {
        Status::Starting => InstanceStatus::Starting,
        Status::Ready => InstanceStatus::Ready,
        Status::Suspect => InstanceStatus::Suspect,
        Status::Draining => InstanceStatus::Draining,
    }
}

pub(crate) fn lease_ref(key: &LeaseKey) -> v1::LeaseRef {
    v1::LeaseRef {
        service: key.service.to_string(),
        instance_id: key.instance.to_string(),
        lease: key.lease.0,
    }
}

/// Converts a lease reference.
pub(crate) fn parse_lease_key(lease: &v1::LeaseRef) -> Result<LeaseKey, Invalid> {
    Ok(LeaseKey {
        service: ServiceName::parse(&lease.service)
            .map_err(|invalid| invalid.at("lease.service"))?,
        instance: InstanceId::parse(&lease.instance_id)
            .map_err(|invalid| invalid.at("lease.instance_id"))?,
        lease: Revision(lease.lease),
    })
}

/// Converts a registration request.
///
/// `tls_identity` is the client's identity if the instance serves TLS. The instance writer fills in
/// the other fields that depend on authentication.
pub(crate) fn parse_register(
    request: v1::RegisterRequest,
    tls_identity: Option<&str>,
    at: Timestamp,
) -> Result<Register, Invalid> {
    let service = parse_new_service(&request.service)?;
    let Some(wire) = request.instance else {
        return Err(Invalid::new("instance", "", "must be set"));
    };

    let status = parse_initial_status(wire.status())?;
    // Validate the address first. It doubles as the default ID, so a bad address would otherwise be
    // reported as a bad ID.
    let address =
        Address::parse(&wire.address).map_err(|invalid| invalid.at("instance.address"))?;

    let spec = InstanceSpec {
        id: InstanceId::parse(&wire.id).map_err(|invalid| invalid.at("instance.id"))?,
        group: GroupName::parse(&wire.group).map_err(|invalid| invalid.at("instance.group"))?,
        address,
        zone: Zone::parse(&wire.zone).map_err(|invalid| invalid.at("instance.zone"))?,
        capacity: match wire.capacity {
            0 => Capacity::default(),
            capacity => {
                Capacity::new(capacity).map_err(|invalid| invalid.at("instance.capacity"))?
            }
        },
        metadata: Metadata::new(wire.metadata)
            .map_err(|invalid| invalid.at("instance.metadata"))?,
        status,
        process_id: NonZeroU32::new(request.process_id),
        first_lease: (request.first_lease > 0).then_some(Revision(request.first_lease)),
        tls_identity: tls_identity.map(TlsIdentity::parse).transpose()?,
        may_take_address: false,
        registered_by: Identity::default(),
    };

    let ttl = match request.ttl {
        None => Ttl::default(),
        Some(ttl) => Ttl::from_millis(to_millis(&ttl))?,
    };
    let known_route = request
        .known_route
        .map(|route| parse_reported_route(route, at))
        .transpose()?;

    Ok(Register {
        service,
        instance: spec,
        ttl,
        at,
        known_route: known_route.map(Box::new),
        started: request.started_at_revision.map(Revision),
    })
}

/// Parses a service name in a request that could create the service.
///
/// Dots are rejected because callers address a group as `GROUP.SERVICE`, so a dotted name could
/// capture another service's traffic. The name `trimtab` is rejected because it's the DNS zone:
/// `catalog.trimtab` could otherwise mean the group `catalog` in a service named `trimtab`.
pub(crate) fn parse_new_service(name: &str) -> Result<ServiceName, Invalid> {
    let service = ServiceName::parse(name)?;
    let rule = match service.as_str() {
        "trimtab" => "must not be trimtab (reserved for the DNS zone)",
        name if name.contains('.') => "must not contain a dot (reserved for GROUP.SERVICE)",
        _ => return Ok(service),
    };
    Err(Invalid::new("service", service, rule))
}

fn parse_initial_status(status: InstanceStatus) -> Result<DeclaredStatus, Invalid> {
    match status {
        InstanceStatus::Unspecified | InstanceStatus::Ready => Ok(DeclaredStatus::Ready),
        InstanceStatus::Starting => Ok(DeclaredStatus::Starting),
        other => {
            let rule = "must be STARTING or READY when registering";
            Err(Invalid::new("instance.status", other.as_str_name(), rule))
        }
    }
}

/// Converts a duration to milliseconds. Negative durations become 0, which fails TTL validation.
fn to_millis(duration: &prost_types::Duration) -> u64 {
    trimtab_proto::duration::parse(duration).map_or(0, |duration| {
        u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
    })
}

/// Converts a status change.
pub(crate) fn parse_set_status(
    request: &v1::SetStatusRequest,
    at: Timestamp,
) -> Result<SetStatus, Invalid> {
    let Some(lease) = &request.lease else {
        return Err(Invalid::new("lease", "", "must be set"));
    };
    let status = match request.status() {
        InstanceStatus::Starting => DeclaredStatus::Starting,
        InstanceStatus::Ready => DeclaredStatus::Ready,
        InstanceStatus::Draining => DeclaredStatus::Draining,
        other => {
            return Err(Invalid::new(
                "status",
                other.as_str_name(),
                "must be STARTING, READY or DRAINING",
            ));
        }
    };

    Ok(SetStatus {
        lease: parse_lease_key(lease)?,
        status,
        reason: Reason::shortened(&request.reason),
        sequence: request.sequence,
        at,
    })
}
