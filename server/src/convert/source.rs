//! Converts source sync and management messages.

use std::time::UNIX_EPOCH;

use trimtab_proto::v1::{self, InstanceStatus};
use trimtab_registry::command::{AllowSource, KnownService, RemoveSource, SyncedInstance};
use trimtab_registry::instance::{Capacity, Metadata, Status};
use trimtab_registry::limits::{GROUPS_MAX, NAMESPACES_MAX};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, TlsIdentity, Zone};
use trimtab_registry::rejection::Invalid;
use trimtab_registry::rollout::Exit;
use trimtab_registry::source::{Namespace, Origin, SourceName, SourceNamespace, Workload};
use trimtab_registry::text::{Identity, Reason};
use trimtab_registry::timestamp::Timestamp;
use trimtab_tls::roles::TRUST_DOMAIN;

use super::instance::parse_new_service;
use super::route::{parse_change_options, parse_reported_route};

pub(crate) fn parse_synced_instance(
    service: &ServiceName,
    wire: v1::SourceInstance,
) -> Result<SyncedInstance, Invalid> {
    let instance = wire.instance.unwrap_or_default();
    let status = match instance.status() {
        InstanceStatus::Starting => Status::Starting,
        InstanceStatus::Ready => Status::Ready,
        InstanceStatus::Suspect => Status::Suspect,
        InstanceStatus::Draining => Status::Draining,
        InstanceStatus::Unspecified => return Err(Invalid::new("status", "", "must be set")),
    };
    let identity = || TlsIdentity::parse(&format!("spiffe://{TRUST_DOMAIN}/service/{service}"));

    Ok(SyncedInstance {
        id: InstanceId::parse(&instance.id)?,
        group: GroupName::parse(&instance.group)?,
        address: Address::parse(&instance.address)?,
        zone: Zone::parse(&instance.zone)?,
        capacity: match instance.capacity {
            0 => Capacity::default(),
            capacity => Capacity::new(capacity)?,
        },
        metadata: Metadata::new(instance.metadata)?,
        status,
        tls_identity: wire.tls.then(identity).transpose()?,
        namespace: Namespace::parse(&wire.namespace)?,
        workload: Workload::parse(&wire.workload)?,
        reason: Reason::shortened(&wire.reason),
        last_exit: wire.last_exit.as_ref().and_then(parse_exit),
    })
}

/// Converts a process exit, returning `None` if its timestamp is missing or invalid.
fn parse_exit(wire: &v1::ProcessExit) -> Option<Exit> {
    let at = wire.at()?.duration_since(UNIX_EPOCH).ok()?;
    Some(Exit {
        at: Timestamp::from_millis(at.as_millis().try_into().ok()?),
        code: Some(wire.code),
    })
}

/// Converts a source's copy of a service's state, which the source reports after the registry has
/// lost its data.
pub(crate) fn parse_reported_service(
    wire: v1::KnownService,
    at: Timestamp,
) -> Result<KnownService, Invalid> {
    let namespaces = wire.namespaces.iter().take(NAMESPACES_MAX);
    let retiring = wire.retiring_groups.iter().take(GROUPS_MAX);
    Ok(KnownService {
        route: parse_reported_route(wire.route.unwrap_or_default(), at)?,
        namespaces: namespaces
            .map(|name| Namespace::parse(name))
            .collect::<Result<_, _>>()?,
        retiring: retiring
            .map(|name| GroupName::parse(name))
            .collect::<Result<_, _>>()?,
    })
}

pub(crate) fn origin(origin: &Origin) -> v1::InstanceOrigin {
    v1::InstanceOrigin {
        source: origin.from.source.to_string(),
        namespace: origin.from.namespace.to_string(),
        workload: origin.workload.to_string(),
    }
}

pub(crate) fn parse_allow_source(
    request: v1::AllowSourceRequest,
    identity: Identity,
    at: Timestamp,
) -> Result<AllowSource, Invalid> {
    Ok(AllowSource {
        service: parse_new_service(&request.service)?,
        from: SourceNamespace {
            source: SourceName::parse(&request.source)?,
            namespace: Namespace::parse(&request.namespace)?,
        },
        deny: request.deny,
        change: parse_change_options(request.options, identity, at)?,
    })
}

pub(crate) fn parse_remove_source(
    request: v1::RemoveSourceRequest,
    identity: Identity,
    at: Timestamp,
) -> Result<RemoveSource, Invalid> {
    let namespace = match request.namespace.as_str() {
        "" => None,
        name => Some(Namespace::parse(name)?),
    };

    Ok(RemoveSource {
        namespace,
        source: SourceName::parse(&request.source)?,
        change: parse_change_options(request.options, identity, at)?,
    })
}
